#!/bin/sh
# Starts the broker of a pod as a founder, or as a node that joins.
set -eu
number=${POD_NAME##*-}
set -- --host "$POD_NAME.$DOMAIN" --set cluster.replace_lost_disk=true \
    --set "cluster.admin_key_file=${QUORATE_KEY_FILE:-}" --set cluster.ca_file=/ca/ca.pem
# An upgrade can be taken back to the image of 0.5.0, which refuses these settings.
if quorate server template | grep -w insecure >/dev/null; then
    set -- "$@" --set "cluster.insecure=$INSECURE" --set "tls.names=$TLS_NAMES" \
        --set "tls.trusted_proxies=$TRUSTED_PROXIES" --set "blobs.accept_exposure=$ACCEPT_BLOB_EXPOSURE"
fi
if [ -n "${KAFKA_ADDRESS:-}" ]; then
    address=$(echo "$KAFKA_ADDRESS" | sed "s/{n}/$number/g")
    set -- "$@" --set listen.kafka=0.0.0.0:9092 --set "node.kafka_address=$address"
fi
if [ -n "${ZONE_FILE:-}" ]; then
    zone=$(cat "$ZONE_FILE")
    set -- "$@" --set "node.zone=$zone"
fi
if [ -n "${HOLD_UPGRADE:-}" ]; then
    set -- "$@" --set cluster.hold_upgrade=true
fi
if [ "$number" -le "$FOUNDERS" ]; then
    exec quorate server "$@" --set "node.id=$number" --set "cluster.voters=$VOTERS"
fi

# A new node shows the administrator's key only to a cluster that it can verify.
if [ -n "${QUORATE_KEY_FILE:-}" ] && [ ! -e "$QUORATE_NODE_DATA_DIR" ]; then
    trap 'exit 0' TERM
    until [ -e /ca/ca.pem ]; do
        echo "waiting until the first pod has published the cluster's CA certificate" >&2
        sleep 5
    done
fi
exec quorate server "$@" --join "$PEERS"
