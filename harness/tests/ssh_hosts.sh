#!/bin/sh
# Creates three hosts with a real sshd each, runs a command, and removes them. It needs root and a new network namespace:
#
#     unshare --net harness/tests/ssh_hosts.sh DIR harness run --hosts DIR/hosts.toml
#
# Host N is 10.63.0.N behind the link hostN, and stores its files in DIR/hostN. It has its own process ids, and a
# monotonic clock that is N × 1,000 s ahead. Its user is not root. Host 3 has only BusyBox, and so no libc and no Java.
set -eu

if [ "$1" = --host ]; then
    dir=$2 number=$3
    ip link add eth0 type veth peer name "host$number" netns /proc/self/fd/4
    ip address add "10.63.0.$number/24" dev eth0
    ip link set eth0 up
    ip link set lo up

    mount -t tmpfs -o mode=755 none /run
    mkdir /run/sshd /run/data
    mount --bind "$dir/host$number" /run/data
    install -m 644 "$dir/key.pub" /run/authorized_keys
    printf '%s\n' 'root:*:0:0::/:/bin/sh' 'sshd:*:6300:6300::/:/bin/false' 'bench:*:6363:6363::/:/bin/sh' > /run/passwd
    mount --bind /run/passwd /etc/passwd

    root=none
    if [ "$number" = 3 ]; then
        root=/run/root
        mkdir -p $root/bin $root/dev $root/proc $root/run/data
        cp "$(command -v busybox)" $root/bin
        chroot $root /bin/busybox --install -s /bin
        for path in /dev /proc /run/data; do mount --bind $path $root$path; done
    fi
    exec /usr/sbin/sshd -D -f /dev/null -E "$dir/sshd$number.log" -h "$dir/key" -o PidFile=none -o StrictModes=no \
        -o AuthorizedKeysFile=/run/authorized_keys -o ChrootDirectory=$root 4<&-
fi

umask 022
dir=$(realpath "$1")
shift
[ -z "$(ip -o address)" ] || { echo "$0 needs a new network namespace; start it with unshare --net" >&2; exit 1; }
ip link set lo up
ip link add switch type bridge
ip address add 10.63.0.100/24 dev switch
ip link set switch up

[ -e "$dir/key" ] || ssh-keygen -q -t ed25519 -N '' -f "$dir/key"
echo "* $(cat "$dir/key.pub")" > "$dir/known_hosts"
cat > "$dir/ssh_config" << END
User bench
IdentityFile "$dir/key"
UserKnownHostsFile "$dir/known_hosts"
END
cat > "$dir/hosts.toml" << END
ssh_config = "ssh_config"
clients = [{ zone = "a" }]
brokers = [
  { ssh = "10.63.0.1", address = "10.63.0.1", dir = "/run/data", zone = "a" },
  { ssh = "10.63.0.2", address = "10.63.0.2", dir = "/run/data", zone = "b" },
  { ssh = "10.63.0.3", address = "10.63.0.3", dir = "/run/data", zone = "c" },
]
END

hosts=
trap 'kill -KILL $hosts' EXIT
trap exit HUP INT TERM
for number in 1 2 3; do
    install -d -o 6363 "$dir/host$number"
    unshare --net --pid --mount-proc --time --monotonic "${number}000" --kill-child \
        sh "$0" --host "$dir" $number 4< /proc/$$/ns/net > /dev/null &
    hosts="$hosts $!"
    until ip link set "host$number" master switch up 2> /dev/null; do kill -0 $!; sleep 0.05; done
    until nsenter --target $! --net ss -Hltn | grep -q :22; do kill -0 $!; sleep 0.05; done
    echo $! > "$dir/host$number.pid"
done
"$@"
