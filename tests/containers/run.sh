#!/usr/bin/env bash
# Usage: run.sh EMPTY_DIRECTORY BINARIES
# Runs the case in the CASE_* variables. It must be the first process of new namespaces, so that its exit cleans up.
set -euo pipefail
[ $$ = 1 ]
root=$1/root log=$1/log

mount -t tmpfs none "$1"
mkdir "$1"/{root,upper,work}
mount -t overlay none -o "lowerdir=/,upperdir=$1/upper,workdir=$1/work" "$root"
mount -t proc none "$root/proc"
mount -t tmpfs none "$root/tmp"
mount --rbind /dev "$root/dev"
cp "$2"/walrus{,-cli} "$root/usr/local/bin"
cp -r deploy/kafka-image "$root/tmp"
chroot "$root" bash /tmp/kafka-image/install.sh
mkdir -p "$root$CASE_VOLUME"
mount -t tmpfs -o uid=1000 none "$root$CASE_VOLUME"
ip link set lo up
ip address add 10.0.0.2/32 dev lo
hostname broker
printf '127.0.0.1 localhost\n10.0.0.2 broker\n' > "$root/etc/hosts"

inside() {
    # shellcheck disable=SC2086 # Each word is a variable.
    chroot --userspec=1000:1000 "$root" env -i PATH=/usr/local/bin:/usr/bin:/opt/kafka/bin WALRUS_RAFT_PORT=0 \
        $CASE_ENVIRONMENT sh -c "$1"
}
trap 'echo "failed: $BASH_COMMAND"; cat "$log"' ERR
touch "$log"

if [ -n "$CASE_REFUSED" ]; then
    inside "$CASE_COMMAND" &> "$log" || status=$?
    [ "${status:-0}" = 2 ]
    grep -F "$CASE_REFUSED" "$log"
    exit
fi

if inside "timeout 0.5 sh -c $(printf %q "$CASE_HEALTH")"; then
    echo "the health check passes without a broker"
    exit 1
fi
inside "$CASE_COMMAND" &> "$log" &
until grep -qF "$CASE_LOG" "$log"; do
    kill -0 $!
    sleep 0.1
done
inside "$CASE_HEALTH"
inside "set -e; $CASE_SETUP"
inside "echo hello | kcat -b $CASE_CLIENT -P -t probe"
[ "$(inside "kcat -b $CASE_CLIENT -G readers -X auto.offset.reset=earliest -c 1 probe")" = hello ]
grep -rq hello "$root$CASE_VOLUME"
