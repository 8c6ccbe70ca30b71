#!/usr/bin/env bash
# Checks the benchmark's dependencies other than Rust. Installs missing ones if it runs as root with apt, and otherwise
# prints the command to run. `SYSTEMS=walrus,kafka` needs fewer packages, and `SYSTEMS=nats` also runs that system's
# install.sh. `TLS=1` adds the headers of OpenSSL. `LIBRDKAFKA=ready-made` omits the C++ compiler for that library.
set -euo pipefail
cd "$(dirname "$0")/.."

systems=${SYSTEMS:-all}
needs() { [[ $systems == all || ",$systems," == *",$1,"* ]]; }
# Succeeds if a selected system speaks the Kafka protocol, and therefore needs librdkafka.
speaks_kafka() {
    local name
    { needs walrus-kafka || needs kafka || needs kafka-java; } && return
    for name in ${systems//,/ }; do
        grep -qs '^protocol = "kafka"' "drivers/systems/$name/system.toml" && return
    done
    return 1
}

if ! command -v cargo >/dev/null; then
    echo "setup: cargo is missing. Install Rust from https://rustup.rs and run this again." >&2
    exit 1
fi

apt_get() { # apt_get PACKAGE…
    if command -v apt-get >/dev/null && [ "$(id -u)" = 0 ]; then
        echo "setup: installing $*"
        apt-get update -qq
        DEBIAN_FRONTEND=noninteractive apt-get install -y -qq "$@" >/dev/null
    else
        echo "setup: packages are missing. Run this, then run make again:" >&2
        echo "    sudo apt-get install -y $*" >&2
        return 1
    fi
}

conda_forge() { # conda_forge PROGRAM: installs VERSION of the package of that name into TO
    local conda
    if ! conda=$(command -v micromamba || command -v mamba || command -v conda); then
        echo "setup: $1 $VERSION comes from conda-forge, which needs micromamba (https://mamba.readthedocs.io)." >&2
        echo "    Install that, or put a $1 on your PATH." >&2
        return 1
    fi
    "$conda" create -q -y -p "$TO/conda" --override-channels -c conda-forge "$1=$VERSION" >/dev/null \
        && ln -sf "conda/bin/$1" "$TO/$1"
}
export -f apt_get conda_forge

packages=()
can_wait=true # the build works without the missing packages; the harness reports systems that cannot run
want() { # want COMMAND PACKAGE…
    local command=$1
    shift
    command -v "$command" >/dev/null && return
    packages+=("$@")
    [[ $command == javac || $command == mvn || $command == tc ]] || can_wait=false
}
want cc gcc libc6-dev
want make make
# For the zones of the default run. Only root has /usr/sbin in its PATH on Debian.
PATH=$PATH:/usr/sbin:/sbin want tc iproute2
if needs kafka || needs kafka-java; then
    # These releases have no JDK 25. Kafka also runs on 17, and the report names the version.
    jdk=openjdk-25-jdk-headless
    grep -Eqs '^VERSION_CODENAME=(bullseye|bookworm|focal)$' /etc/os-release && jdk=openjdk-17-jdk-headless
    want javac "$jdk"
    want mvn maven
fi
if [ "${LIBRDKAFKA:-}" != ready-made ] && speaks_kafka; then
    want g++ g++
fi
if [ -n "${TLS:-}" ]; then
    want pkg-config pkg-config
    pkg-config --exists openssl 2>/dev/null || { packages+=(libssl-dev) && can_wait=false; }
fi
if needs rocksdb; then
    want g++ g++
    # Maven fetches the library that the harness is linked with.
    if [ "${ROCKSDB:-}" = ready-made ] && ! command -v mvn >/dev/null; then
        packages+=(maven) && can_wait=false
        without_maven="    (or, without Maven: make ROCKSDB=source …, which compiles RocksDB for some twenty minutes)"
    fi
    want clang clang libclang-dev
    # The binding generator loads libclang itself.
    compgen -G '/usr/lib/llvm-*/lib/libclang*.so*' >/dev/null || compgen -G '/usr/lib/*/libclang*.so*' >/dev/null \
        || { packages+=(libclang-dev) && can_wait=false; }
fi

if [ ${#packages[@]} -gt 0 ]; then
    mapfile -t packages < <(printf '%s\n' "${packages[@]}" | sort -u)
    if ! apt_get "${packages[@]}"; then
        [ -z "${without_maven:-}" ] || echo "$without_maven" >&2
        $can_wait || exit 1
        echo "setup: continuing without them; the harness says what it skips" >&2
    fi
fi

# Runs a system's install.sh unless its program is already installed. Sets VERSION, and TO to the directory that the
# harness searches (must match drivers/src/folder/launch.rs).
install_system() { # install_system NAME
    local folder=drivers/systems/$1 program
    [ -f "$folder/install.sh" ] || return 0
    VERSION=$(sed -n 's/^version = "\(.*\)"$/\1/p' "$folder/system.toml")
    TO=$HOME/.cache/walrus/systems/$1-${VERSION:-any}
    program=$(sed -n 's/^start = "\([^ "]*\).*/\1/p' "$folder/system.toml")
    PATH=$TO:$PATH command -v "$program" >/dev/null && return
    echo "setup: installing $1 ${VERSION:-}"
    mkdir -p "$TO"
    export VERSION TO
    bash -e "$folder/install.sh"
}
# With SYSTEMS=all, optional systems are not installed; the harness reports them as missing.
if [ "$systems" != all ]; then
    for name in ${systems//,/ }; do
        install_system "$name" || echo "setup: failed to install $name; continuing without it" >&2
    done
fi
