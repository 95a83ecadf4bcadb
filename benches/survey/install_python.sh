#!/usr/bin/env bash
# Makes the survey's virtual environment, with the optimised Python SDK and the peers' clients.
set -euo pipefail

# shellcheck source=sdks/python/tools/environment.sh
source "$(dirname "$(realpath "$0")")/../../sdks/python/tools/environment.sh"
python -m venv --clear "$work/survey"
build_wheel --release --compatibility linux --out "$work/survey/dist"
"$work/survey/bin/pip" install --quiet --constraint "$sdk/tools/requirements.txt" "$work"/survey/dist/*.whl \
    nats-py celery
