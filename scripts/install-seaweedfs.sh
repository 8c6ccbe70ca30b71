#!/bin/sh
# Installs the S3 server for the tests of tiered storage from conda-forge, unless it is there already. Without
# micromamba it does nothing, and the tests print SKIPPED.
set -eu
prefix=$HOME/.cache/walrus/seaweedfs
if [ -x "$prefix/bin/weed" ] || command -v weed > /dev/null; then
    exit 0
fi
if ! command -v micromamba > /dev/null; then
    echo "The tests of tiered storage need SeaweedFS. Install micromamba, or put SeaweedFS's weed on the PATH." >&2
    exit 0
fi
micromamba create -q -y -p "$prefix" -c conda-forge seaweedfs=4.18
