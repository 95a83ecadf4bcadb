#!/usr/bin/env bash
# Checks the Python SDK: generated code, lints, the wheel, and tests against real nodes.
# `cargo xtask verify` checks the types.
#
#   QUORATE_BIN=path/to/quorate check.sh [PYTEST ARGUMENTS]
#   check.sh --generate     rewrites the generated code instead
set -euo pipefail

# shellcheck source=sdks/python/tools/environment.sh
source "$(dirname "$(realpath "$0")")/tools/environment.sh"
if [[ "${1:-}" == --generate ]]; then
    exec python "$sdk/tools/generate.py"
fi
find_quorate
cd "$sdk"
python tools/generate.py --check
ruff check --no-cache . ../scenarios ../python-server
ruff format --no-cache --check . ../scenarios ../python-server ../../benches/survey
install_wheel
install_node_packages
pytest -rfEs -p no:cacheprovider "$@"
