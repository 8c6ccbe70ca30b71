#!/usr/bin/env bash
# Checks what the benchmark needs beside Rust, and installs what is missing where it may (as root,
# with apt). Elsewhere it prints the one command to type. `SYSTEMS=walrus,kafka` needs less, and
# `SYSTEMS=nats` also installs that system as its folder says.
set -euo pipefail
cd "$(dirname "$0")/.."

systems=${SYSTEMS:-all}
needs() { [[ $systems == all || ",$systems," == *",$1,"* ]]; }
# Does a chosen system speak Kafka's protocol? Its client is compiled from C and C++.
speaks_kafka() {
    local name
    needs walrus-kafka && return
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
        echo "setup: something is missing. Type this, then run make again:" >&2
        echo "    sudo apt-get install -y $*" >&2
        return 1
    fi
}

conda_forge() { # conda_forge PROGRAM: from the package of that name, in VERSION, into TO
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
can_wait=true # everything can be built; a system that cannot run is told by the harness
want() { # want COMMAND PACKAGE…
    local command=$1
    shift
    command -v "$command" >/dev/null && return
    packages+=("$@")
    [[ $command == javac || $command == mvn ]] || can_wait=false
}
want cc gcc libc6-dev
want make make
if needs kafka || needs kafka-java; then
    want g++ g++
    # Newer releases have no 17 any more, and the default of older ones is too old for Kafka.
    jdk=default-jdk-headless
    grep -Eqs '^VERSION_CODENAME=(bullseye|focal|jammy)$' /etc/os-release && jdk=openjdk-17-jdk-headless
    want javac "$jdk"
    want mvn maven
fi
if speaks_kafka; then
    want g++ g++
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
        echo "setup: going on without Kafka" >&2
    fi
fi

# Runs a system's install.sh with VERSION, and TO, the directory in which the harness looks for its
# programs (drivers/src/folder/launch.rs has the same path), unless they are there.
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
# Those of the default run that have to be asked for are shown as missing.
if [ "$systems" != all ]; then
    for name in ${systems//,/ }; do
        install_system "$name" || echo "setup: going on without $name, which could not be installed" >&2
    done
fi
