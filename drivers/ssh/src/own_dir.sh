# Creates the run's directory $dir, unpacks an archive of $bytes bytes from stdin into it, and runs "$@" as its keeper.
# No keeper is on the host until then, so this script removes the directory if the copy ends early or stalls.
mkdir -m 700 "$dir" || exit
trap 'kill $copy 2> /dev/null; wait; rm -rf "$dir"' EXIT
trap exit HUP INT PIPE TERM

: > "$dir/bundle.tar"
exec 3<&0
cat <&3 >> "$dir/bundle.tar" &
copy=$!
stalled_s=0
until size=$(wc -c < "$dir/bundle.tar") && [ "$size" -ge "$bytes" ]; do
    if [ "$size" = "$size_before" ]; then stalled_s=$((stalled_s + 1)); else stalled_s=0; fi
    kill -0 $copy 2> /dev/null && [ $stalled_s -lt 15 ] || exit
    size_before=$size
    sleep 1
done
kill $copy
wait $copy 2> /dev/null
copy=

tar -xof "$dir/bundle.tar" -C "$dir" && rm "$dir/bundle.tar" && "$@"
