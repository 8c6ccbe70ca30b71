#!/usr/bin/env bash
# Usage, from the top of the repository: test-wheel.sh WHEEL
# Times the way from a new virtual environment to a passing test, runs the package's own tests, and checks the sizes.
set -euo pipefail
wheel=${1:?usage: test-wheel.sh WHEEL}
[ -f "$wheel" ] || { echo "$wheel does not exist. Run: make dist" >&2; exit 1; }
venv=$(mktemp -d)
trap 'rm -rf "$venv"' EXIT
unset WALRUS_BIN PYTHONPATH

SECONDS=0
python3 -m venv "$venv"
"$venv/bin/pip" install -q --disable-pip-version-check --only-binary :all: "$wheel" -r examples/pytest/requirements.txt
# Shows that the tests need no other program, and no activated environment.
PATH=/nonexistent "$venv/bin/pytest" -q -p no:cacheprovider examples/pytest
# Not checked, because it depends on the network.
echo "From a new virtual environment to a passing test: $SECONDS s"
"$venv/bin/pytest" -q -p no:cacheprovider deploy/python/tests

check_size() { # check_size FILE MEGABYTES
    local bytes
    bytes=$(stat -c %s "$1")
    echo "${1##*/}: $bytes bytes"
    ((bytes <= $2 * 1000000)) || { echo "That is more than $2 MB. See the profile 'packaged' in Cargo.toml." >&2; exit 1; }
}
check_size "$venv/bin/walrus" 33
check_size "$wheel" 25
