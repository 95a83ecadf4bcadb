#!/bin/sh
# Measures the Python, Go and Rust SDKs beside nats-py and nats.go. `run.sh --help` lists the options.
#
#   QUORATE_BIN=path/to/quorate [NATS_SERVER=path/to/nats-server] run.sh
set -eu

bench=$(cd "$(dirname "$0")" && pwd)
work="${CARGO_TARGET_DIR:-$bench/../../target}/sdks/bench"
mkdir -p "$work"
work=$(cd "$work" && pwd)
export PYTHONPYCACHEPREFIX="$work/pycache" PYTHONPATH="$bench/../python/src" GOWORK=off

if ! cmp -s "$bench/requirements.txt" "$work/venv/installed"; then
  python3 -m venv --clear "$work/venv"
  "$work/venv/bin/pip" install --quiet --disable-pip-version-check --requirement "$bench/requirements.txt"
  cp "$bench/requirements.txt" "$work/venv/installed"
fi
go -C "$bench/go" build -buildvcs=false -o "$work/go-client" .
exec "$work/venv/bin/python" "$bench/compare.py" --go-client "$work/go-client" "$@"
