#!/bin/sh
# A wrapper for rustc that adds libFuzzer's coverage counters to the crates that parse input. The others stay as they
# are, because the counters of Tokio and Raft would slow the fuzzer down and reward it for noise.
case $CARGO_CRATE_NAME in
walrus_broker | walrus_client | walrus_common | walrus_config | walrus_context | walrus_coordinators | walrus_engine | \
    walrus_handlers | walrus_lifecycle | walrus_partitions | walrus_peer | walrus_security | walrus_server | \
    der | lz4_flex | rsasl | rustls | ruzstd | snap | x509_cert | zlib_rs)
    exec "$@" -C passes=sancov-module -C llvm-args=-sanitizer-coverage-level=3 \
        -C llvm-args=-sanitizer-coverage-inline-8bit-counters -C llvm-args=-sanitizer-coverage-pc-table \
        -C llvm-args=-sanitizer-coverage-trace-compares
    ;;
esac
exec "$@"
