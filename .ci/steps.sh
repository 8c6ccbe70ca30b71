# shellcheck shell=bash
# What `run` and `release` share: timed steps, and the installation of what both need. They source it in the checkout.
set -euo pipefail

# Keep build outputs outside the checkout, so that later runs compile only what changed.
cache=$HOME/.cache/walrus/ci
export TARGET=${TARGET:-$cache/target}
# With empty caches, incremental compilation only costs time and disk space.
export CARGO_INCREMENTAL=0

scratch=$(mktemp -d)
took=()
finish() { # Prints the duration of each step, also after a failure.
    local status=$?
    jobs -p | xargs -r kill 2> /dev/null || true
    ! mountpoint -q "$scratch/tests" || umount -l "$scratch/tests"
    rm -rf "$scratch"
    printf '\n== %s after %d s\n' "$([ $status = 0 ] && echo passed || echo "FAILED in ${step:-setup}")" "$SECONDS"
    printf '   %s\n' "${took[@]}"
    exit $status
}
trap finish EXIT

step() { # step NAME COMMAND…
    local start=$SECONDS
    step=$1
    printf '\n== %s (%s)\n' "$step" "$(date +%T)"
    "${@:2}"
    took+=("$(printf '%5d s  %s' $((SECONDS - start)) "$step")")
    printf '== %s took %d s\n' "$step" $((SECONDS - start))
}

# A test whose prerequisite is missing prints a line that begins with SKIPPED. CI treats that as a failure.
without_skips() { # without_skips ARGUMENT…
    make "$@" 2>&1 | tee "$scratch/test.log"
    if grep '^SKIPPED' "$scratch/test.log"; then
        echo "make $* skipped a test" >&2
        return 1
    fi
}
as_root() { if [ "$(id -u)" = 0 ]; then "$@"; else sudo "$@"; fi; }
apt_install() { # apt_install PROGRAM PACKAGE…
    command -v "$1" && return
    as_root apt-get update -q
    as_root env DEBIAN_FRONTEND=noninteractive apt-get install -q -y --no-install-recommends "${@:2}"
}
# Only unpacks Debian's package, because installing it would start a service.
install_prometheus() {
    local tools=$HOME/.cache/walrus/prometheus
    export PATH=$PATH:$tools/usr/bin
    command -v prometheus && command -v promtool && return
    as_root apt-get update -q
    # Since Debian 13, promtool has a package of its own.
    (cd "$scratch" && apt-get download -q prometheus && { apt-get download -q promtool || true; })
    mkdir -p "$tools"
    for package in "$scratch"/prom*.deb; do dpkg -x "$package" "$tools"; done
    command -v prometheus && command -v promtool
}
# Cargo compares modification times, which are all new in a fresh clone. In this copy, only changed files get a new one.
enter_stable_copy() {
    apt_install rsync rsync
    mkdir -p "$cache/source"
    rsync --recursive --links --perms --checksum --delete --exclude=/target ./ "$cache/source/"
    cd "$cache/source"
}
# Side by side, the slow tests mostly wait for each other's fsyncs. They get an ext4 file system whose device is memory.
# No test relies on the machine's own disk: those of power cuts and faulty disks create their own devices.
mount_test_disk() {
    local image
    [ "$(id -u)" = 0 ] && [ "$(awk '/^MemAvailable/ { print $2 }' /proc/meminfo)" -gt 12000000 ] || return 0
    image=$(mktemp -p /dev/shm)
    truncate -s 64G "$image"
    mkdir "$scratch/tests"
    if mkfs.ext4 -q -m 0 -J size=128 -E lazy_itable_init=1 "$image" \
        && mount -o loop,discard,noinit_itable "$image" "$scratch/tests"; then
        chmod 1777 "$scratch/tests"
        chmod 755 "$scratch"
        test_dir=$scratch/tests
    fi
    # The loop device keeps the image until it is unmounted.
    rm "$image"
}
on_test_disk() { TMPDIR=${test_dir:-${TMPDIR:-/tmp}} "$@"; }
install_test_programs() {
    # The page tests run in Chromium, and the tests of walrus-cli compare it with kcat.
    apt_install chromium chromium fonts-dejavu-core
    apt_install tc iproute2
    apt_install ssh openssh-client
    apt_install kcat kcat
    apt_install openssl openssl
    apt_install jq jq
    install_prometheus
    scripts/install-seaweedfs.sh
}
# Benchmarks each system for a second. The harness continues without a missing system; a check must not.
smoke() { # smoke ARGUMENT…
    make bench-all PROFILE=smoke OUT="$scratch/results" BENCH_DIR="$scratch" "$@"
    ! grep ' is missing: ' "$scratch/results/env.json"
}

step copy enter_stable_copy
step setup make setup
