#!/usr/bin/env bash
# Compares the working tree with the releases in git history. See docs/internals/testing.md.
#
#   check.sh names                                          no released name is gone or has changed
#   check.sh self [PYTEST ARGUMENTS]                        the lints, types and tests of this directory
#   QUORATE_BIN=path/to/quorate check.sh tests [-k TEXT]    the releases' Python and Go tests
#   QUORATE_BIN=... check.sh scenarios [-k TEXT]            the Python and Go cases of the releases' scenarios
#   QUORATE_BIN=... check.sh old-nodes [-k TEXT]            today's command and SDKs against the releases' nodes
#   check.sh semver                                         cargo-semver-checks for the Rust SDK
set -euo pipefail

here="$(dirname "$(realpath "$0")")"
export RELEASED_WORK
RELEASED_WORK="$(realpath --canonicalize-missing "${CARGO_TARGET_DIR:-$here/../../target}/sdks/released")"
venv="$RELEASED_WORK/venv"
unset PYTHONPATH PYTHONDONTWRITEBYTECODE
export PYTHONPYCACHEPREFIX="$RELEASED_WORK/pycache" PIP_DISABLE_PIP_VERSION_CHECK=1

# The environment of the Python SDK's checks won't do: it has today's SDK installed.
requirements=("$here/../python/tools/requirements.txt" "$here/requirements.txt")
wanted="$(echo "$venv" && python3 --version && cat "${requirements[@]}")"
mkdir -p "$RELEASED_WORK"
(
    flock 9
    if [[ ! -f "$venv/installed" || "$(cat "$venv/installed")" != "$wanted" ]]; then
        python3 -m venv --clear "$venv"
        "$venv/bin/pip" install --quiet --no-compile --no-deps "${requirements[@]/#/--requirement=}"
        echo "$wanted" >"$venv/installed"
    fi
) 9>"$RELEASED_WORK/venv.lock"

case "${1:-}" in
names) exec "$venv/bin/python" "$here/names.py" "${@:2}" ;;
tests) exec "$venv/bin/python" "$here/runs.py" "${@:2}" ;;
scenarios) exec "$venv/bin/python" "$here/scenarios.py" "${@:2}" ;;
old-nodes) exec "$venv/bin/pytest" -rfEs -p no:cacheprovider "$here/old_nodes" "${@:2}" ;;
semver) exec "$venv/bin/python" "$here/semver.py" "${@:2}" ;;
self)
    cd "$here"
    "$venv/bin/ruff" check --no-cache .
    "$venv/bin/ruff" format --no-cache --check .
    "$venv/bin/mypy" --cache-dir "$RELEASED_WORK/mypy" .
    exec "$venv/bin/pytest" -rfEs -p no:cacheprovider --ignore old_nodes "${@:2}"
    ;;
*)
    echo "usage: $0 names | self | tests | scenarios | old-nodes | semver" >&2
    exit 2
    ;;
esac
