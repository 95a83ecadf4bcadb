#!/bin/sh
# Waits until the cluster can spare this broker and no other pod has the turn to stop, or until the release is gone.
# The arguments are the path to ask, a timeout in seconds, and the names of the release's two Services and Kubernetes'.
set -u

resolves() {
    getent hosts "$1." >/dev/null
}

# `helm uninstall` deletes both Services. The third name tells that apart from an outage of DNS.
is_uninstalled() {
    resolves "$3" && ! resolves "$1" && ! resolves "$2" && resolves "$3"
}

curl --silent --noproxy '*' --max-time "$2" "http://127.0.0.1:9090$1" &
request=$!
shift 2
{
    until is_uninstalled "$@"; do sleep 2; done
    kill "$request"
} >/dev/null 2>&1 &
watcher=$!
wait "$request"
kill "$watcher" 2>/dev/null
exit 0
