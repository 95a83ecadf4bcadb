#!/bin/sh
# Starts the broker of a pod as a founder, or as a node that joins.
set -eu
number=${POD_NAME##*-}
set -- --host "$POD_NAME.$DOMAIN"
if grep -qx "$number" /config/founders; then
    exec quorate server "$@" --set "node.id=$number" --set "cluster.voters=$VOTERS" --set "cluster.admin_key_file=${QUORATE_KEY_FILE:-}"
fi
if [ -e "/secret/invitation-$number" ]; then
    set -- "$@" --set "cluster.invitation_file=/secret/invitation-$number"
fi
exec quorate server "$@" --join "$PEERS"
