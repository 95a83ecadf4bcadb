#!/usr/bin/env bash
# Builds the wheels of the Python SDK and of the program, and tests them in a new virtual environment.
#
#   QUORATE_BIN=path/to/quorate build.sh OUTPUT_DIRECTORY [MATURIN ARGUMENTS]
set -euo pipefail

output="$(realpath --canonicalize-missing "${1:?name the directory for the wheels}")"
server="$(dirname "$(realpath "$0")")"
# shellcheck source=sdks/python/tools/environment.sh
source "$server/../python/tools/environment.sh"
find_quorate
"$server/../../cluster-configs/notices/check-program.sh" "$QUORATE_BIN"
scratch="$(mktemp -d)"
trap 'rm -rf "$scratch" "$sdk/LICENSE-THIRD-PARTY.txt"' EXIT

"$server/../../cluster-configs/notices/generate.py" --python-sdk "$sdk/LICENSE-THIRD-PARTY.txt"
build_wheel --release --out "$scratch/wheels" "${@:2}"

# As in the Debian package, the symbols stay for backtraces.
strip --strip-debug -o "$scratch/quorate" "$QUORATE_BIN"
# A wheel's licence files must lie in its project, so a copy of that is built. It takes its version from Cargo.toml.
copy="$scratch/sdks/python-server"
install -D -m 644 -t "$copy" "$server"/{LICENSE,README.md,hatch_build.py,pyproject.toml}
cp "$server/../../Cargo.toml" "$scratch"
"$server/../../cluster-configs/notices/generate.py" "$copy/THIRD-PARTY-NOTICES.txt"
cd "$copy"
QUORATE_BIN="$scratch/quorate" python -m hatchling build --target wheel --directory "$scratch/wheels"
cd "$server"
QUORATE_WHEELS="$scratch/wheels" pytest -rfEs -p no:cacheprovider --timeout 600 --basetemp "$scratch/tests" "$server"
install --verbose -D -m 644 -t "$output" "$scratch"/wheels/*.whl
