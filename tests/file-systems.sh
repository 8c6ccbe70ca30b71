#!/bin/sh
# Runs the crash tests on each of the named file systems: file-systems.sh ext4 xfs btrfs
# Needs root. See "File systems" in docs/correctness.md.
set -eu

for kind; do
  command -v "mkfs.$kind" > /dev/null ||
    { echo "mkfs.$kind is missing. Install e2fsprogs, xfsprogs or btrfs-progs."; exit 1; }
done

# In a mount namespace of its own, no mount outlives the script, even if it is killed.
[ -n "${WALRUS_MOUNTS_ISOLATED:-}" ] || WALRUS_MOUNTS_ISOLATED=1 exec unshare --mount "$0" "$@"

cargo test --no-run -p walrus-store --lib
cargo test --no-run -p walrus-engine --test broker --test cluster

work=$(mktemp -d)
trap 'umount --lazy "$work/mounted" 2> /dev/null || true; rm -rf "$work"' EXIT
trap 'exit 1' INT TERM
mkdir "$work/mounted"

failed=
check() {
  name=$1
  shift
  echo "== $kind: $name"
  TMPDIR="$work/mounted" WALRUS_TEST_FILE_SYSTEM=$kind cargo test -q "$@" || failed="$failed
  $kind: $name"
}

for kind; do
  # The image is sparse, and takes only the space that the tests write.
  truncate --size 8G "$work/image"
  "mkfs.$kind" -q "$work/image" > /dev/null
  mount -o loop "$work/image" "$work/mounted"
  check "the store" -p walrus-store --lib
  check "one broker" -p walrus-engine --test broker -- --include-ignored storage::
  check "power cuts" -p walrus-engine --test cluster -- --include-ignored --test-threads=1 \
    power_cuts::a_synced_record_survives power_cuts::random_power_cuts_violate power_cuts::random_power_cuts_of_trickling
  check "large records and reused files" -p walrus-engine --test cluster -- --ignored power_cuts::random_power_cuts_of_reused_files
  # ext4 has no reflinks, so an overwrite never needs space there.
  [ "$kind" = ext4 ] ||
    check "a full disk after reflinks" -p walrus-engine --test cluster -- --ignored "metadata_log_has_no_space_on_$kind"
  umount --lazy "$work/mounted"
  rm "$work/image"
done

[ -z "$failed" ] || { echo "FAILED:$failed"; exit 1; }
echo "Passed on: $*"
