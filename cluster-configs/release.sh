#!/usr/bin/env bash
# Builds all files of a release for `cargo xtask package`, and lists them in SHA256SUMS. A failed build leaves the
# output directory as it was.
set -euo pipefail
umask 022

fail() {
    echo "release.sh: $*" >&2
    exit 1
}

[[ $# -ge 3 ]] || fail "usage: release.sh BINARY VERSION OUTPUT_DIRECTORY [MATURIN ARGUMENTS]"
[[ -f "$1" && -x "$1" ]] || fail "$1 isn't a program"
binary="$(realpath "$1")"
version="$2"
output="$(realpath --canonicalize-missing "$3")"
cd "$(dirname "$(realpath "$0")")/.."

cluster-configs/notices/check-program.sh "$binary"
for tool in cargo dpkg-shlibdeps helm python3 strip; do
    command -v "$tool" >/dev/null || fail "$tool isn't installed; see docs/getting-started/install.md"
done
reported="$("$binary" --version)"
[[ "$reported " == "quorate $version "* ]] || fail "$1 reports \"$reported\", not version $version"
# The wheels and the chart take their versions from these files.
for file in Cargo.toml sdks/python/pyproject.toml cluster-configs/helm/quorate/Chart.yaml; do
    grep -qxF -e "version = \"$version\"" -e "version: $version" "$file" || fail "$file doesn't have version $version"
done

scratch="$(mktemp -d)"
trap 'rm -rf "$scratch"' EXIT
name="quorate-$version-linux-$(uname -m)"
files="$scratch/files"
program="$scratch/$name/quorate"
mkdir "$files" "$scratch/$name"

helm package cluster-configs/helm/quorate --destination "$files" >/dev/null

# The symbols stay for backtraces.
strip --strip-debug -o "$program" "$binary"
chmod 755 "$program"
install -m 644 LICENSE "$scratch/$name"
cluster-configs/notices/generate.py "$scratch/$name/THIRD-PARTY-NOTICES.txt"
export QUORATE_NOTICES="$scratch/$name/THIRD-PARTY-NOTICES.txt"
tar -czf "$files/$name.tar.gz" --sort=name --owner=0 --group=0 --numeric-owner -C "$scratch" "$name"

cluster-configs/debian/build.sh "$program" "$version" "$files/quorate_${version}_$(dpkg --print-architecture).deb"
QUORATE_BIN="$program" sdks/python-server/build.sh "$files" "${@:4}"

(cd "$files" && sha256sum -- *) >"$scratch/SHA256SUMS"
install -D -m 644 -t "$output" "$files"/* "$scratch/SHA256SUMS"
echo "The release is in $output:"
cat "$output/SHA256SUMS"
