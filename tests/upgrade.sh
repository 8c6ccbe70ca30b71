#!/bin/sh
# Rolls a loaded cluster from the previous release to the working tree and back. `make check SUITE=upgrade` runs it, and
# sets PREVIOUS_RELEASE, ENGINE_TESTS and WORK.
set -eu

git cat-file -e "$PREVIOUS_RELEASE^{commit}" ||
  { echo "The previous release is not in this clone. Run: git fetch --unshallow"; exit 1; }
git --no-pager diff --exit-code --find-renames=100% --diff-filter=MD "$PREVIOUS_RELEASE" -- 'engine/*/golden/level*' ||
  { echo "The formats of a released feature level must not change. See CONTRIBUTING.md."; exit 1; }

# The previous release needs its own target directory: in a shared one, cargo treats two checkouts of a package as the
# same package and may leave the wrong binary behind.
previous=$WORK/$PREVIOUS_RELEASE
mkdir -p "$previous"
git archive "$PREVIOUS_RELEASE" | tar -x -C "$previous"
(cd "$previous" &&
  CARGO_TARGET_DIR=$previous/target cargo build --locked -p walrus-engine --no-default-features --bin walrus)

WALRUS_PREVIOUS_RELEASE=$previous/target/debug/walrus env $ENGINE_TESTS --test cluster -- --nocapture rolling_upgrade
