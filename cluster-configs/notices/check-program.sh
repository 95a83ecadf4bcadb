#!/usr/bin/env bash
# Fails if a program contains the prebuilt RocksDB, whose parts the licence notices of a package don't list.
# `cargo xtask package` makes the same check, in crates/xtask/src/rocksdb/prebuilt.rs.
#
#   check-program.sh path/to/quorate
set -euo pipefail

program="${1:?name the program to check}"

# Only the prebuilt library has Snappy. The name of this class stays even in a stripped program.
status=0
grep -qF N6snappy15ByteArraySourceE -- "$program" || status=$?

case "$status" in
0)
    echo "$program contains the prebuilt RocksDB, whose parts the licence notices don't list." >&2
    echo "Run \`cargo xtask setup\`, and build the program again." >&2
    exit 1
    ;;
1) exit 0 ;;
*)
    echo "$program could not be searched with grep. Check the file's rights." >&2
    exit 1
    ;;
esac
