#!/bin/sh
# Runs a command in a network namespace of its own, so that no other test can take the ports of a killed node.
# Needs `ip`, and root or unprivileged user namespaces. `own-network.sh true` tells whether it works.
set -eu

# shellcheck disable=SC2016 # The inner shell expands the arguments.
set -- sh -c 'ip link set lo up && exec "$@"' sh "$@"
[ "$(id -u)" -eq 0 ] || set -- --map-root-user "$@"
exec unshare --net "$@"
