#!/bin/sh
# Writes the zone of the pod's Kubernetes node to /zone/name, or fails with the reason.
set -eu

fail() {
    echo "error: $1" >&2
    echo "  next: $2" >&2
    exit 1
}

# The token goes through standard input, so that no list of processes shows it.
get_node() {
    host=$KUBERNETES_SERVICE_HOST
    case $host in *:*) host="[$host]" ;; esac
    echo "Authorization: Bearer $(cat /kubernetes/token)" |
        curl --silent --show-error --fail --noproxy '*' --max-time 10 --retry 3 --retry-connrefused \
            --cacert /kubernetes/ca.crt --header @- "https://$host:$KUBERNETES_SERVICE_PORT/api/v1/nodes/$NODE_NAME"
}

if [ "$ZONE_FROM" = pod ]; then
    zone=$POD_ZONE
    [ -n "$zone" ] || fail "this pod has no label $ZONE_LABEL" \
        "label the Kubernetes node $NODE_NAME and delete the pod; before Kubernetes 1.35, or for a custom label, set zone.from=node"
else
    node=$(get_node) || fail "cannot read the Kubernetes node $NODE_NAME" \
        "check that the pod can reach the API server, and that its service account may get nodes"
    # The image has no JSON parser. Labels cannot contain spaces, quotes, commas or braces, so splitting is exact.
    zone=$(printf %s "$node" | tr -d ' \n' | grep -o '"labels":{[^}]*' | head -n 1 | tr '{,' '[\n*]' |
        grep -F "\"$ZONE_LABEL\":\"" | cut -d '"' -f 4)
    [ -n "$zone" ] || fail "the Kubernetes node $NODE_NAME has no label $ZONE_LABEL" \
        "label the node, or name another label in zone.label"
fi
echo "$zone" >/zone/name
echo "the zone is $zone"
