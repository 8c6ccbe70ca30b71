#!/usr/bin/env bash
# SeaweedFS 4.18: two `weed server` processes on one machine, with different `-ip` addresses but the same ports, both
# start without an error. The first one can then no longer store data, but may still acknowledge a write.
#
# The parts of one process talk over Unix sockets whose names contain only the port. The second process replaces the
# first one's sockets, so the first master creates its volumes in the second process's directory.
#
# Output seen, with a status of 201 in some runs and 500 in others:
#   PUT 201; readable: no; volumes in first: no, in second: yes
set -euo pipefail
work=$(mktemp -d)
pids=()
trap 'kill -9 "${pids[@]}"; wait 2> /dev/null; rm -rf "$work" /tmp/seaweedfs-*-[12]933[3-5].sock' EXIT
micromamba create -q -y -p "$work/env" -c conda-forge seaweedfs=4.18 > /dev/null
cd "$work"

request() { curl --silent --noproxy '*' --max-time 60 "$@"; }
start() { # start NAME ADDRESS
    mkdir "$1"
    (cd "$1" && exec ../env/bin/weed server -filer -dir=. -ip="$2" -master.telemetry=false -master.volumeSizeLimitMB=64 \
        -master.port=19333 -volume.port=19334 -filer.port=19335 2> log) &
    pids+=($!)
    for port in 19334 19335; do
        request --retry 90 --retry-delay 1 --retry-connrefused --output /dev/null "http://$2:$port/status"
    done
}
has_volumes() { compgen -G "$1/*.dat" > /dev/null && echo yes || echo no; }

start first 127.0.71.1
start second 127.0.71.2
url=http://127.0.71.1:19335/folder/record
put=$(request -X PUT --data-binary hello --output /dev/null --write-out '%{http_code}' $url)
readable=$([ "$(request $url || true)" = hello ] && echo yes || echo no)
seen="readable: $readable; volumes in first: $(has_volumes first), in second: $(has_volumes second)"
echo "PUT $put; $seen"
[ "$seen" = "readable: no; volumes in first: no, in second: yes" ]
