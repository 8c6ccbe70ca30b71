#!/bin/sh
# Rolls a loaded cluster from the previous release to the working tree and back. `make check SUITE=upgrade` runs it, and
# sets PREVIOUS_RELEASE, ENGINE_TESTS and WORK. PREVIOUS_RELEASE is empty if no release can share a cluster with this one.
set -eu

# Upgrades from the binary $1, or from the working tree's own binary if that is empty.
upgrade_from() {
  WALRUS_PREVIOUS_RELEASE=$1 env $ENGINE_TESTS --test cluster -- --ignored --nocapture rolling_upgrade power_cuts::an_upgrade
}

if [ -z "${PREVIOUS_RELEASE:-}" ]; then
  echo "There is no compatible previous release. The working tree plays both releases, with --test-levels."
  upgrade_from ""
  exit
fi

git cat-file -e "$PREVIOUS_RELEASE^{commit}" ||
  { echo "The previous release is not in this clone. Run: git fetch --unshallow"; exit 1; }

# A fixture has one value per line, and adding one may add a comma to another.
values() { sed 's/,$//'; }
# Nodes send these only below the lowest supported level, and never store them.
without_retired() { sed -E 's/\{"kind":\{"job":"rotation"\}[^}]*\},//'; }
retired_fixture=engine/crates/broker/src/golden/forwarded_batch.hex
for fixture in $(git ls-tree -r --name-only "$PREVIOUS_RELEASE" engine | grep -E '/golden/.*\.(json|hex)$'); do
  [ "$fixture" != "$retired_fixture" ] || continue
  if git show "$PREVIOUS_RELEASE:$fixture" | without_retired | values | grep -vxF "$(values < "$fixture")"; then
    echo "$fixture has lost these values of a released feature level. See CONTRIBUTING.md."
    exit 1
  fi
done

# The previous release needs its own target directory: in a shared one, cargo treats two checkouts of a package as the
# same package and may leave the wrong binary behind.
previous=$WORK/$PREVIOUS_RELEASE
mkdir -p "$previous"
git archive "$PREVIOUS_RELEASE" | tar -x -C "$previous"
(cd "$previous" &&
  CARGO_TARGET_DIR=$previous/target cargo build --locked -p walrus-engine --no-default-features --bin walrus)

upgrade_from "$previous/target/debug/walrus"
