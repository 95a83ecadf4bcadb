#!/usr/bin/env bash
# Measures the Python, Go and Rust SDKs beside nats-py and nats.go. `run.sh --help` lists the options.
#
#   QUORATE_BIN=path/to/quorate [NATS_SERVER=path/to/nats-server] [EARLIER=COMMIT] run.sh
set -euo pipefail

bench="$(dirname "$(realpath "$0")")"
# shellcheck source=sdks/python/tools/environment.sh
source "$bench/../python/tools/environment.sh"
files="$work/bench"
mkdir -p "$files"

# install_sdk NAME PACKAGE makes a virtual environment with a Python SDK and nats-py.
install_sdk() {
    python -m venv --clear "$files/$1"
    "$files/$1/bin/pip" install --quiet --constraint "$sdk/tools/requirements.txt" "$2" nats-py
}

rm -rf "$files/dist" "$files/earlier-sources"
build_wheel --release --compatibility linux --out "$files/dist"
install_sdk current "$files"/dist/*.whl
if [[ -n "${EARLIER:-}" ]]; then
    git -C "$sdk/../.." archive --prefix=earlier-sources/ "$EARLIER" | tar -xC "$files"
    install_sdk earlier "$files/earlier-sources/sdks/python"
    set -- --earlier-python "$files/earlier/bin/python" "$@"
fi
GOWORK=off go -C "$bench/go" build -buildvcs=false -o "$files/go-client" .
exec "$files/current/bin/python" "$bench/compare.py" --go-client "$files/go-client" "$@"
