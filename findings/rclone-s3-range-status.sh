#!/usr/bin/env bash
# "rclone serve s3" answers a range request with the right bytes, but with the status 200 instead of 206.
#
# A client cannot tell that from a server that has ignored the range and sent the whole object. The Rust crate
# object_store therefore rejects the response. Uploads, listings and whole reads work, so a log that is archived there
# looks healthy until its first index or chunk is read.
#
# Seen with rclone 1.73.3 from conda-forge: "Range: bytes=2-4" of "0123456789" gives "200 234".
# Needs: micromamba and curl. Fails when the behaviour has changed.
set -euo pipefail
dir=$(mktemp -d)
server=
trap '[ -z "$server" ] || { kill "$server" && wait "$server"; } 2> /dev/null || true; rm -rf "$dir"' EXIT
micromamba create -q -y -p "$dir/env" -c conda-forge rclone=1.73.3 > /dev/null
mkdir -p "$dir/data/bucket"
printf 0123456789 > "$dir/data/bucket/segment"

address=127.0.0.1:$((20000 + RANDOM % 10000))
"$dir/env/bin/rclone" serve s3 --addr "$address" "$dir/data" 2> "$dir/log" &
server=$!
status=$(curl -s --noproxy '*' --retry 20 --retry-delay 1 --retry-connrefused -r 2-4 -o "$dir/body" -w '%{http_code}' \
    "http://$address/bucket/segment")

seen="$status $(cat "$dir/body")"
echo "bytes 2 to 4: $seen"
[ "$seen" = "200 234" ] || { echo "changed: it was 200 234"; exit 1; }
