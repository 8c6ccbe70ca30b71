#!/usr/bin/env bash
# Downloads with Maven, and renames the result into place, so that an interruption leaves nothing partial.
#   download.sh rocksdb VERSION FILE   the shared library of RocksDB's Java binding, which exports the whole C interface
#   download.sh kafka                  the broker's jars, into the directory that drivers/src/kafka/libs.rs expects
#   download.sh kafka tiered           those, and the test fixtures that contain its plugin for tiered storage
set -euo pipefail
pom=$(cd "$(dirname "$0")/.." && pwd)/drivers/kafka/pom.xml

if [ "$1" = rocksdb ]; then
    to=$3 result=librocksdbjni-linux64.so
    goal=(dependency:unpack -Dartifact="org.rocksdb:rocksdbjni:$2:jar:linux64" -Dmdep.unpack.includes="$result")
    remedy=", or run make ROCKSDB=source …, which compiles it in some twenty minutes"
else
    version=$(sed -n '/kafka_2/{n;s/.*<version>\(.*\)<.*/\1/p;}' "$pom")
    to=$HOME/.cache/walrus/kafka-libs-$version result= jar='kafka_2*.jar'
    goal=(-f "$pom" dependency:copy-dependencies)
    if [ "${2:-}" = tiered ]; then
        "$0" kafka
        to=$to/tiered jar='kafka-storage*.jar'
        goal=(dependency:copy -Dartifact="org.apache.kafka:kafka-storage:$version:jar:test-fixtures")
    fi
    # Without Maven, setup.sh has already said that the run continues without Kafka.
    ! compgen -G "$to/$jar" > /dev/null && command -v mvn > /dev/null || exit 0
    rm -rf "$to"
fi

mkdir -p "$(dirname "$to")"
work=$(mktemp -d "$(dirname "$to")/.partial-XXXXXX")
trap 'rm -rf "$work"' EXIT
# Maven exits before an optimising JIT compiler would pay off.
export MAVEN_OPTS="-XX:TieredStopAtLevel=1 ${MAVEN_OPTS:-}"
if ! (cd "$work" && mvn -q -B "${goal[@]}" -DoutputDirectory="$work/out") || [ ! -e "$work/out/$result" ]; then
    echo "Maven failed to download $1. Check the network (or Maven's mirror in ~/.m2/settings.xml)${remedy:-}." >&2
    exit 1
fi
mv "$work/out/$result" "$to"
