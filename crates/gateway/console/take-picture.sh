#!/bin/sh
# Takes docs/console.png: the overview of `quorate dev --demo`. Run it on an idle machine, because the picture shows
# latencies. Needs chromedriver, curl and jq.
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
chromedriver --port=0 >"$HOME/driver" 2>&1 &
driver=$!
session=
stop() {
    [ -z "$session" ] || curl -s -m 30 -X DELETE "$session" >/dev/null || true
    kill "$demo" "$driver" 2>/dev/null || true
    wait
    rm -rf "$HOME"
}
trap stop EXIT
trap 'exit 130' INT TERM

# The charts need some minutes of history.
sleep "$seconds"
url=$(sed -n 's/.*open the console at //p' "$HOME/log")
if [ -z "$url" ]; then
    cat "$HOME/log" >&2
    exit 1
fi
call() { curl -sS --fail-with-body -m 120 "$@"; }
sessions="http://127.0.0.1:$(sed -n 's/.*successfully on port \([0-9]*\).*/\1/p' "$HOME/driver")/session"
# Chromium's sandbox doesn't work as root.
session=$sessions/$(call "$sessions" -d '{"capabilities": {"alwaysMatch": {"goog:chromeOptions": {
    "args": ["--headless=new", "--no-sandbox", "--disable-gpu", "--disable-background-networking", "--hide-scrollbars"],
    "mobileEmulation": {"deviceMetrics": {"width": 1360, "height": 940, "pixelRatio": 1, "mobile": false}}}}}}' |
    jq -er .value.sessionId)
call "$session/url" -d "{\"url\": \"$url\"}" >/dev/null
# The findings and the charts load after the page.
call "$session/timeouts" -d '{"implicit": 100000}' >/dev/null
call "$session/element" -d '{"using": "css selector", "value": ".finding"}' >/dev/null
sleep 10
call "$session/screenshot" | jq -er .value >"$HOME/picture"
base64 -d "$HOME/picture" >"$picture"
