#!/bin/sh
# Starts the broker of a pod as a founder, or as a node that joins.
set -eu
number=${POD_NAME##*-}
set -- --host "$POD_NAME.$DOMAIN" --set cluster.replace_lost_disk=true \
    --set "cluster.admin_key_file=${QUORATE_KEY_FILE:-}" --set cluster.ca_file=/secret/ca.pem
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
if [ -e "/secret/invitation-$number" ]; then
    set -- "$@" --set "cluster.invitation_file=/secret/invitation-$number"
fi
exec quorate server "$@" --join "$PEERS"
