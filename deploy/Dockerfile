# The broker and its command-line client. Build from the top of the repository:
#   docker build -f deploy/Dockerfile -t walrus .
#   docker build -f deploy/Dockerfile -t walrus-kafka --target kafka .      replaces Kafka's images
# `--build-arg FEATURES=remote-storage` adds tiered storage.
# With `--build-context binaries=DIR`, nothing is compiled. DIR holds walrus and walrus-cli, and THIRD-PARTY-NOTICES if
# the image is to be distributed.
FROM docker.io/library/rust:1.100-slim-bookworm AS build
WORKDIR /walrus
COPY . .
ARG FEATURES=
RUN cargo build --locked --profile packaged -p walrus-engine --features "$FEATURES" && \
    deploy/stage.sh target/packaged /staged

FROM scratch AS binaries
COPY --from=build /staged/bin/walrus /staged/bin/walrus-cli /staged/share/doc/walrus/THIRD-PARTY-NOTICES /

FROM docker.io/library/debian:bookworm-slim AS files
WORKDIR /files
COPY LICENSE share/doc/walrus/
# The pattern makes the notices optional. They cannot have a COPY of their own: Buildah fails one that matches no file.
COPY --from=binaries /walrus /walrus-cli /THIRD-PARTY-NOTICES* share/doc/walrus/
RUN mkdir bin && mv share/doc/walrus/walrus* bin/

# The user, the port and the lack of an entry point are those of apache/kafka. See docs/kafka-image.md.
FROM docker.io/library/debian:bookworm-slim AS kafka
# Health checks use `nc -z`.
RUN apt-get update && apt-get install -y --no-install-recommends netcat-openbsd && rm -rf /var/lib/apt/lists/*
COPY deploy/kafka-image /tmp/kafka-image
RUN groupadd --gid 1000 appuser && useradd --uid 1000 --gid appuser --create-home appuser && \
    bash /tmp/kafka-image/install.sh && rm -r /tmp/kafka-image
COPY --from=files /files/ /usr/local/
USER 1000:1000
ENV PATH=$PATH:/opt/kafka/bin WALRUS_ADDR=localhost:9092
# No other node connects. On a fixed peer port, an empty node would first wait for a former cluster to contact it.
ENV WALRUS_RAFT_PORT=0
VOLUME /var/lib/kafka/data
EXPOSE 9092
CMD ["/etc/kafka/docker/run"]

# The last stage is the default target.
FROM docker.io/library/debian:bookworm-slim AS walrus
# The public CAs, for identity providers and other servers that Walrus connects to.
RUN apt-get update && apt-get install -y --no-install-recommends ca-certificates && rm -rf /var/lib/apt/lists/*
COPY --from=files /files/ /usr/local/
RUN walrus-cli completions bash > /etc/walrus-cli.bash && echo '. /etc/walrus-cli.bash' >> /etc/bash.bashrc
RUN groupadd --gid 10001 walrus && \
    useradd --uid 10001 --gid walrus --home-dir /var/lib/walrus --shell /usr/sbin/nologin walrus && \
    install -d -m 750 -o walrus -g walrus /var/lib/walrus /etc/walrus/security
# Kubernetes can enforce `runAsNonRoot` only for a numeric user.
USER 10001:10001
ENV WALRUS_DATA_DIR=/var/lib/walrus
VOLUME /var/lib/walrus
EXPOSE 6000 8091 9091
ENTRYPOINT ["walrus"]
# A published port reaches the broker only if it listens beyond loopback, where other containers reach it too. It
# therefore exits unless WALRUS_SECURITY_DIR or WALRUS_INSECURE is set.
CMD ["--client-host", "[::]", "--admin-host", "[::]"]
