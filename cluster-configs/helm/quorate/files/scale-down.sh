#!/bin/sh
# Fails unless the brokers of the pods that an upgrade removes hold no replicas.
# DEPARTING has their metrics addresses, separated by spaces. REMAINING is the address of a broker that stays.
set -eu

# Takes a timeout in seconds, and an address with a path.
get() {
    curl --silent --fail --noproxy '*' --max-time "$1" "http://$2"
}

# Takes an address. Only a secured cluster refuses the first request. The key goes through standard input, so that no
# list of processes shows it.
get_metrics() {
    get 20 "$1/metrics" && return
    [ -e /secret/metrics.key ] || return 1
    echo "Authorization: Bearer $(cat /secret/metrics.key)" |
        curl --silent --fail --noproxy '*' --max-time 20 --cacert /secret/ca.pem --header @- "https://$1/metrics"
}

# Prints the number of a broker's replicas. Fails for a broker that isn't ready, because it may not have opened them.
count_replicas() {
    get 5 "$1/readyz" >/dev/null || return 1
    # Without this, a refused key would look like a removed node, and let the upgrade pass.
    metrics=$(get_metrics "$1") || return 2
    echo "$metrics" | awk '/^quorate_raft_replicas[{]/ { sum += $NF; found = 1 } END { if (!found) exit 1; print sum }'
}

fail() {
    echo "  next: in a broker's pod, find the node of each such pod with \`quorate node ls\`." >&2
    echo "        Run \`quorate node drain ID\` and \`quorate node remove ID\`, and upgrade again." >&2
    echo "        To remove the pods regardless, which can stop partitions, set skipScaleDownCheck=true." >&2
    exit 1
}

# Fails if one of the given brokers holds replicas. Sets `unknown` to the brokers that can't say.
check_brokers() {
    has_replicas=false
    unknown=
    for address in $1; do
        code=0
        count=$(count_replicas "$address") || code=$?
        if [ "$code" = 2 ]; then
            echo "error: the upgrade would remove $address, which is ready, but doesn't show its metrics" >&2
            has_replicas=true
        elif [ "$code" != 0 ]; then
            unknown="$unknown $address"
        elif [ "$count" != 0 ]; then
            echo "error: the upgrade would remove $address, which still holds replicas: $count" >&2
            has_replicas=true
        fi
    done
    if "$has_replicas"; then
        fail
    fi
}

check_brokers "$DEPARTING"

# A node that was removed doesn't answer, and neither does one that has failed. Only the latter leaves replicas missing.
if [ -n "$unknown" ] && ! get "$((WAIT_SECONDS + 30))" "$REMAINING/readyz/replicas?wait=$WAIT_SECONDS" >/dev/null; then
    echo "error: the upgrade would remove brokers that aren't ready, and may still hold replicas:$unknown" >&2
    echo "       $REMAINING doesn't confirm that all replicas are in place. \`quorate cluster status\` says why." >&2
    fail
fi

# The replicas are also in place if a broker was only restarting, and has returned with them during the wait.
check_brokers "$unknown"
echo "the departing brokers hold no replicas"
