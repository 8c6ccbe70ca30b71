#!/usr/bin/env bash
# Usage: test-kafka-image.sh IMAGE
# Uses the image as a compose file uses apache/kafka: with variables, health checks, a second container and a volume.
set -euo pipefail
image=${1:?usage: test-kafka-image.sh IMAGE}
name=walrus-kafka-test-$$

clean_up() { docker rm --force "$name"; docker volume rm "$name"; docker network rm "$name"; }
start() {
    docker run --detach --name "$name" --network "$name" --network-alias kafka --volume "$name:/var/lib/kafka/data" \
        --env KAFKA_LISTENERS=CONTROLLER://:9093,PLAINTEXT://:9092 --env KAFKA_CONTROLLER_LISTENER_NAMES=CONTROLLER \
        --env KAFKA_ADVERTISED_LISTENERS=PLAINTEXT://kafka:9092 --env KAFKA_LOG_DIRS=/var/lib/kafka/data "$image"
}
script() { docker run --rm -i --network "$name" "$image" "/opt/kafka/bin/$1" "${@:2}" --bootstrap-server kafka:9092; }

docker network create "$name"
trap clean_up EXIT
start
script kafka-topics.sh --create --topic test --partitions 3 < /dev/null
seq 100 | script kafka-console-producer.sh --topic test
docker exec "$name" nc -z localhost 9092
[ "$(docker exec "$name" sh -c 'false &>/dev/null; echo -e $?')" = 1 ]
docker exec "$name" kafka-cluster.sh cluster-id --bootstrap-server localhost:9092
docker exec "$name" kafka-broker-api-versions.sh --bootstrap-server localhost:9092 > /dev/null
docker exec "$name" walrus-cli topic list

# A broker that missed SIGTERM would be killed, and exit with 137.
docker stop "$name"
[ "$(docker wait "$name")" = 0 ]
docker rm "$name"
start
script kafka-console-consumer.sh --topic test --from-beginning --max-messages 100 --timeout-ms 60000 < /dev/null |
    sort -n | diff <(seq 100) -
echo "PASSED: $image"
