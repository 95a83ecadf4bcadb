# shellcheck shell=bash
# Sourced by the check scripts. Sets `sdk` and `work`, and puts the pinned tools into PATH.

sdk="$(realpath "$(dirname "${BASH_SOURCE[0]}")/..")"
work="$(realpath --canonicalize-missing "${CARGO_TARGET_DIR:-$sdk/../../target}/sdks/python")"
venv="$work/venv"
unset PYTHONPATH PYTHONDONTWRITEBYTECODE
export PYTHONPYCACHEPREFIX="$work/pycache" PIP_DISABLE_PIP_VERSION_CHECK=1

# A virtual environment works only at its own path, and with the Python that made it.
wanted="$(echo "$venv" && python3 --version && cat "$sdk/tools/requirements.txt")"
if [[ ! -f "$venv/installed" || "$(cat "$venv/installed")" != "$wanted" ]]; then
    python3 -m venv --clear "$venv"
    "$venv/bin/pip" install --quiet --no-compile --no-deps --requirement "$sdk/tools/requirements.txt"
    echo "$wanted" >"$venv/installed"
fi
PATH="$venv/bin:$PATH"

# Makes QUORATE_BIN an absolute path.
find_quorate() {
    if ! binary="$(command -v "${QUORATE_BIN:?must name the quorate program}")"; then
        echo "QUORATE_BIN is $QUORATE_BIN, which isn't a program" >&2
        exit 1
    fi
    QUORATE_BIN="$(realpath "$binary")"
    export QUORATE_BIN
}

# Runs `maturin build`. The core has a target directory of its own, because its crates have fewer features than those
# of the workspace, and it must not wait for the lock of a running build.
build_wheel() {
    (cd "$sdk" && CARGO_TARGET_DIR="$work/core" maturin build "$@")
}

build_test_wheel() {
    rm -rf "$work/dist"
    build_wheel --profile dev --compatibility linux --compression-method stored --out "$work/dist"
}

# The tests use the installed wheel, so they notice a file that it lacks.
install_wheel() {
    build_test_wheel
    pip install --quiet --no-compile --no-deps --no-index --force-reinstall "$work"/dist/*.whl
    pip check
}

# The manual's pages run without a network. So this runs the `npm install` of the gRPC page beforehand, which names
# exact versions, and exports the directory of the packages as NODE_MODULES. Without npm, that page is skipped.
install_node_packages() {
    command -v npm >/dev/null || return 0
    local install
    install="$(grep '^npm install ' "$sdk/../../docs/clients/grpc.md")"
    if [[ ! -f "$work/node/installed" || "$(cat "$work/node/installed")" != "$install" ]]; then
        rm -rf "$work/node"
        mkdir -p "$work/node"
        (cd "$work/node" && npm init --yes >/dev/null && $install --ignore-scripts --no-audit --loglevel error)
        echo "$install" >"$work/node/installed"
    fi
    export NODE_MODULES="$work/node/node_modules"
}
