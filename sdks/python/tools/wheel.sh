#!/usr/bin/env bash
# Builds the SDK's wheel for the tests, with an unoptimised core. Other suites import the package from `unpacked`.
set -euo pipefail

# shellcheck source=sdks/python/tools/environment.sh
source "$(dirname "$(realpath "$0")")/environment.sh"
build_test_wheel
rm -rf "$work/unpacked"
python -m zipfile --extract "$work"/dist/*.whl "$work/unpacked"
