#!/usr/bin/env bash
# Type-checks Python files of the repository with the pinned mypy. `cargo xtask verify` passes all of them.
#
#   check_types.sh FILE...    paths from the root of the repository
set -euo pipefail

# shellcheck source=sdks/python/tools/environment.sh
source "$(dirname "$(realpath "$0")")/environment.sh"

# The SDK's own files are named in its pyproject.toml.
(cd "$sdk" && mypy --cache-dir "$work/mypy")

# Each directory is checked by itself, because the names of modules repeat.
cd "$sdk/../.."
dirname -- "$@" | sort --unique | while read -r directory; do
    case "$directory/" in
    sdks/python/* | sdks/python-server/*) ;;
    # These tests import libraries that only their own environments have.
    jepsen-like-tests/clients/* | jepsen-like-tests/packages/*) ;;
    *)
        echo "$directory"
        MYPYPATH="$sdk/src" mypy --config-file "$sdk/pyproject.toml" --cache-dir "$work/mypy" "$directory"/*.py
        ;;
    esac
done
