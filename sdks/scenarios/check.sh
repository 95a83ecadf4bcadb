#!/usr/bin/env bash
# Runs the scenarios with all SDKs. See README.md.
#
#   QUORATE_BIN=path/to/quorate check.sh [PYTEST ARGUMENTS]
set -euo pipefail

scenarios="$(dirname "$(realpath "$0")")"
# shellcheck source=sdks/python/tools/environment.sh
source "$scenarios/../python/tools/environment.sh"
find_quorate
install_wheel
cd "$scenarios"
if [[ "$(go env GOVERSION 2>/dev/null)" =~ ^go1\.([0-9]+) ]] && ((BASH_REMATCH[1] >= 27)); then
    export GO_PROGRAM="$work/go-scenario"
    GOWORK=off go -C ../go build -buildvcs=false -o "$GO_PROGRAM" ./internal/scenario
else
    echo "skipped: the scenarios of the Go SDK need Go 1.27 or later" >&2
fi
pytest -rfEs -p no:cacheprovider --timeout 300 "$@"
