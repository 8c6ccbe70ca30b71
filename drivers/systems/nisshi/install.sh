# Compiles from source, which takes most of an hour on two cores. Needs Rust 1.96, or else uses nightly.
minor=$(rustc --version | sed 's/rustc 1\.\([0-9]*\).*/\1/')
[ "$minor" -ge 96 ] || toolchain=+nightly
cargo ${toolchain:-} install nisshi --version "$VERSION" --locked --features dynostore,libsql,postgres --root "$TO"
ln -sf bin/nisshi "$TO/nisshi"
