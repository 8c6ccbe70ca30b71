#!/usr/bin/env bash
# rocksdb.sh VERSION FILE: downloads a prebuilt RocksDB. The jar of its Java binding contains a shared library for Linux
# on x86_64 that exports the whole C interface, which is all that Rust needs.
set -euo pipefail
version=$1 file=$2

mkdir -p "$(dirname "$file")"
# Download next to the target and rename, so that an interruption leaves no partial library.
work=$(mktemp -d "$(dirname "$file")/.partial-XXXXXX")
trap 'rm -rf "$work"' EXIT
library=librocksdbjni-linux64.so
if ! (cd "$work" && mvn -q -B dependency:unpack -Dartifact="org.rocksdb:rocksdbjni:$version:jar:linux64" \
    -Dmdep.unpack.includes="$library" -DoutputDirectory="$work") || [ ! -f "$work/$library" ]; then
    echo "rocksdb: Maven failed to download the prebuilt RocksDB $version. Check the network (or Maven's mirror in" >&2
    echo "    ~/.m2/settings.xml), or run make ROCKSDB=source …, which compiles it in some twenty minutes." >&2
    exit 1
fi
mv "$work/$library" "$file"
