#!/usr/bin/env bash
# Cross-compiles for Linux on Arm, and runs the result under QEMU. `make check SUITE=arm` sets WORK and WALRUS_BIN.
# QEMU changes the page size that the programs see, but not that of the kernel's page cache.
set -euo pipefail
target=aarch64-unknown-linux-gnu
export CARGO_TARGET_DIR=$TARGET QEMU_LD_PREFIX=/usr/aarch64-linux-gnu
export CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=aarch64-linux-gnu-gcc
export CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_RUNNER=qemu-aarch64
rustup target add $target
cargo build --target $target -p walrus-engine --bins
arm=$TARGET/$target/debug/walrus
export WALRUS_ADDR=127.0.0.1:23991
trap 'jobs -p | xargs -r kill -KILL' EXIT

start() { # start COMMAND…
    : > "$WORK/log"
    "$@" --client-port "${WALRUS_ADDR#*:}" --raft-port 0 --disable-admin --ready-line started &>> "$WORK/log" &
    until grep -qx started "$WORK/log"; do
        kill -0 $! || { cat "$WORK/log"; exit 1; }
        sleep 0.1
    done
}
stop() { kill "-$1" $!; wait $! 2> /dev/null || [ "$1" = KILL ]; }
cli() { qemu-aarch64 "$arm-cli" "$@"; }

for QEMU_PAGESIZE in ${PAGES:-4096 16384 65536}; do
    export QEMU_PAGESIZE
    echo "== pages of $QEMU_PAGESIZE bytes: the quick start"
    start qemu-aarch64 "$arm" --dev
    echo hello | cli produce logs --key greeting
    [ "$(cli consume logs --last 10)" = hello ]
    stop TERM

    echo "== a data directory that moves from this machine to Arm and back"
    rm -rf "$WORK/data"
    start "$WALRUS_BIN" --data-dir "$WORK/data" --topic-default segment.bytes=1048576
    "$WALRUS_BIN-cli" topic create moved
    seq -f %0500g 5000 | "$WALRUS_BIN-cli" produce moved
    stop KILL
    # QEMU does not pass on sock_diag, with which a node tells the users of its machine apart.
    start qemu-aarch64 "$arm" --data-dir "$WORK/data" --insecure
    seq -f %0500g 5001 6000 | cli produce moved
    cli consume moved | cmp - <(seq -f %0500g 6000)
    stop TERM
    start "$WALRUS_BIN" --data-dir "$WORK/data"
    "$WALRUS_BIN-cli" consume moved | cmp - <(seq -f %0500g 6000)
    stop TERM

    # QEMU has no io_uring, so those scenarios would only repeat the blocking backend's. It also cannot tell which pages
    # are cached, without which the store makes no zero-copy reads.
    cargo test -q --target $target -p walrus-store --lib -- \
        --skip io_uring_backend --skip portable_backend --skip tests::loans --skip tests::lent_batches
done
