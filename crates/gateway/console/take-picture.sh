#!/bin/sh
# Takes docs/console.png: the overview of `quorate dev --demo`. Run it on an idle machine, because the picture shows
# latencies. Needs Chromium.
#
#   take-picture.sh BINARY [SECONDS [FILE]]
set -eu

binary=$(realpath "$1")
seconds=${2:-300}
picture=$(realpath -m "${3:-$(dirname "$0")/../../../docs/console.png}")

HOME=$(mktemp -d)
export HOME
unset QUORATE_SERVER XDG_CONFIG_HOME XDG_DATA_HOME XDG_STATE_HOME
"$binary" dev --ephemeral --demo >"$HOME/log" 2>&1 &
demo=$!
trap 'kill "$demo" 2>/dev/null && wait "$demo"; rm -rf "$HOME"' EXIT
trap 'exit 130' INT TERM

# The charts need some minutes of history.
sleep "$seconds"
url=$(sed -n 's/.*open the console at //p' "$HOME/log")
if [ -z "$url" ]; then
    cat "$HOME/log" >&2
    exit 1
fi
# Chromium's sandbox doesn't work as root.
chromium --headless --no-sandbox --disable-gpu --disable-background-networking --hide-scrollbars \
    --user-data-dir="$HOME/browser" --window-size=1360,940 --virtual-time-budget=1500 --screenshot="$picture" "$url"
