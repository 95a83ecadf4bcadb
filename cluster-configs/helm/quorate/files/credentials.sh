#!/bin/sh
# Runs beside each broker, and keeps the cluster's CA certificate in QUORATE_CA_FILE. In the first pod, it also
# publishes that certificate, and the keys of the release's other pods, in Kubernetes. Only a broker's pod can do so:
# any other pod would need the certificate to fetch it safely.
#
# The script never fails, because that would make its broker's pod unready.
set -u
trap 'exit 0' TERM

# The certificate is fetched over loopback, where nobody can tamper with it. The operator's Secret may add the CA of
# certificates of their own.
save_ca() {
    ca=$(env -u QUORATE_CA_FILE -u QUORATE_SERVER_NAME quorate access ca --timeout 5s) || return 1
    if [ -e /secret/ca.pem ]; then
        ca=$(echo "$ca" && tr -d '\r' </secret/ca.pem | sed -n '/-----BEGIN/,/-----END/p')
    fi
    if [ "$ca" != "$(cat "$QUORATE_CA_FILE" 2>/dev/null)" ]; then
        echo "$ca" >"$QUORATE_CA_FILE.new" && mv "$QUORATE_CA_FILE.new" "$QUORATE_CA_FILE"
    fi
}

# Takes the path of an object within the namespace, and reads a merge patch. No secret becomes an argument, so that no
# list of processes shows it.
patch_object() {
    host=$KUBERNETES_SERVICE_HOST
    case $host in *:*) host="[$host]" ;; esac
    curl --silent --show-error --fail --noproxy '*' --max-time 10 --cacert /token/ca.crt --output /dev/null \
        --request PATCH --header 'Content-Type: application/merge-patch+json' --header @/dev/fd/3 --data-binary @- \
        "https://$host:$KUBERNETES_SERVICE_PORT/api/v1/namespaces/$NAMESPACE/$1" 3<<END && return
Authorization: Bearer $(cat /token/token)
END
    echo "error: cannot update $1" >&2
    echo "  next: check that this pod can reach the API server, and that the Role $RELEASE-credentials exists" >&2
    return 1
}

publish_ca() {
    if [ "$ca" != "$(cat /ca/ca.pem 2>/dev/null)" ]; then
        printf '{"data": {"ca.pem": "%s"}}' "$(echo "$ca" | awk '{ printf "%s\\n", $0 }')" |
            patch_object "configmaps/$RELEASE-ca"
    fi
}

is_refused() {
    status=$(echo "Authorization: Bearer $1" | curl --silent --noproxy '*' --max-time 10 --header @- \
        --output /dev/null --write-out '%{http_code}' "http://$QUORATE_SERVER/v1/access/caller")
    [ "$status" = 401 ]
}

# Takes a key's name, the key of the last call, and the options that give it its roles. Publishes the key, and prints
# it. The caller remembers it, because the mounted Secret shows a change only after a minute or so.
publish_key() {
    name=$1
    published=$(cat "/credentials/$name.key" 2>/dev/null)
    key=${2:-$published}
    shift 2
    if [ -e "/secret/$name.key" ]; then
        key=$(tr -cd '[:alnum:]_-' <"/secret/$name.key")
    elif [ -z "$key" ] || is_refused "$key"; then
        # A name can have only two keys, and nobody has the earlier ones. There are none at the first start.
        quorate access key revoke "chart.$name" >/dev/null 2>&1
        key=$(quorate access key create "chart.$name" "$@") || return
    fi
    if [ "$key" != "$published" ]; then
        printf '{"stringData": {"%s.key": "%s"}}' "$name" "$key" | patch_object "secrets/$RELEASE-credentials"
    fi
    echo "$key"
}

publish_keys() {
    backup_key=$(publish_key backup "${backup_key:-}" --role reader --role operator --on '*')
    declared_key=$(publish_key declared "${declared_key:-}" --role owner --on '*')
    test_key=$(publish_key test "${test_key:-}" --role owner --on 'helm-test-*')
    # The role is granted separately, because Prometheus needs a key already while an upgrade to level 7 is held.
    metrics_key=$(publish_key metrics "${metrics_key:-}")
    if [ "$metrics_key" != "${granted_key:-}" ] && quorate access grant key:chart.metrics viewer --on '*'; then
        granted_key=$metrics_key
    fi
}

while true; do
    period=1
    if save_ca; then
        period=10
        if [ "$POD_NAME" = "$RELEASE-1" ]; then
            publish_ca
            publish_keys
        fi
    fi
    # A signal interrupts `wait`, but not a command in the foreground.
    sleep "$period" &
    wait $!
done
