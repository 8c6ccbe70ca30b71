# Walrus with Apicurio Registry, which keeps its schemas in Walrus. Start both with `docker compose up`.
#
#   Kafka clients    localhost:9092
#   Serializers      http://localhost:8081/apis/ccompat/v7
#   The console      http://localhost:8092
#
# There is no TLS and no login, so the ports are published only on loopback.
# docs/ecosystem.md says what has been tested.
services:
  kafka:
    image: walrus-kafka
    # The image is not published.
    pull_policy: never
    build:
      context: ../..
      dockerfile: deploy/Dockerfile
      target: kafka
    ports:
      - 127.0.0.1:9092:9092
      - 127.0.0.1:8092:8092
    environment:
      KAFKA_LISTENERS: HOST://:9092,DOCKER://:19092
      KAFKA_ADVERTISED_LISTENERS: HOST://localhost:9092,DOCKER://kafka:19092
      KAFKA_LISTENER_SECURITY_PROTOCOL_MAP: HOST:PLAINTEXT,DOCKER:PLAINTEXT
      KAFKA_LOG_DIRS: /var/lib/kafka/data
      WALRUS_ADMIN_HOST: 0.0.0.0
      WALRUS_ADMIN_PORT: "8092"
      # The first is for the console, and the second for `docker compose exec kafka walrus-cli consume`.
      WALRUS_SCHEMA_REGISTRY: http://registry:8080/apis/ccompat/v7
      WALRUS_CLI_SCHEMA_REGISTRY: http://registry:8080/apis/ccompat/v7
    volumes:
      - data:/var/lib/kafka/data
    healthcheck:
      test: [CMD, kafka-cluster.sh, cluster-id, --bootstrap-server, "localhost:9092"]
      interval: 5s

  registry:
    image: quay.io/apicurio/apicurio-registry:3.3.3
    depends_on:
      kafka:
        condition: service_healthy
    ports:
      - 127.0.0.1:8081:8080
    environment:
      APICURIO_STORAGE_KIND: kafkasql
      APICURIO_KAFKASQL_BOOTSTRAP_SERVERS: kafka:19092

volumes:
  data:
