# The broker and its command-line client. Build from the top of the repository:
#   docker build -f deploy/Dockerfile -t walrus .
FROM docker.io/library/rust:1.95-slim-bookworm AS build
WORKDIR /walrus
COPY . .
RUN cargo build --locked --release -p walrus-engine && deploy/stage.sh target/release /staged

FROM docker.io/library/debian:bookworm-slim
COPY --from=build /staged /usr/local
RUN groupadd --gid 10001 walrus && \
    useradd --uid 10001 --gid walrus --home-dir /var/lib/walrus --shell /usr/sbin/nologin walrus && \
    install -d -m 750 -o walrus -g walrus /var/lib/walrus
# Kubernetes can enforce `runAsNonRoot` only for a numeric user.
USER 10001:10001
ENV WALRUS_DATA_DIR=/var/lib/walrus
VOLUME /var/lib/walrus
EXPOSE 6000 8091 9091
ENTRYPOINT ["walrus"]
# A published port reaches the broker only if it listens beyond loopback, which open mode allows only with --insecure.
CMD ["--insecure", "--client-host", "[::]", "--admin-host", "[::]"]
