#!/bin/sh
# Checks the Go module: generated files, formatting, go vet, and the tests against nodes of the program in QUORATE_BIN.
# Needs Go 1.27 or later. Arguments go to `go test`, such as `-run TestPublish` or `-race`.
set -eu

fail() {
  echo "sdks/go/check.sh: $1" >&2
  exit 1
}

command -v go > /dev/null || fail "install Go 1.27 or later from https://go.dev/dl."
[ -x "${QUORATE_BIN:-}" ] || fail "set QUORATE_BIN to the path of the program quorate."
# The tests run in other directories.
QUORATE_BIN=$(cd "$(dirname "$QUORATE_BIN")" && pwd)/$(basename "$QUORATE_BIN")
export QUORATE_BIN GOWORK=off

cd "$(dirname "$0")"
./generate.sh -check
unformatted=$("$(go env GOROOT)/bin/gofmt" -l .)
[ -z "$unformatted" ] || fail "run gofmt -w on: $unformatted"
go vet ./...
go -C internal/generate vet .
# With a network of their own, these tests can run beside those of the other SDKs.
if ../own-network.sh true 2> /dev/null; then
  exec ../own-network.sh go test -count=1 -timeout=15m "$@" ./...
fi
go test -count=1 -timeout=15m "$@" ./...
