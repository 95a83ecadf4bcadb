#!/bin/sh
# Waits for the answer of the broker's probe at the path $1, whose last parameter is `reserve`.
ask() {
    curl --silent --noproxy '*' --output /dev/null --write-out '%{http_code}' "http://127.0.0.1:9090$1"
}

# An older image refuses `reserve` at once. Its pod must still wait until the cluster can spare it.
if ask "$1" | grep -q 400; then
    ask "${1%&reserve=*}"
fi
