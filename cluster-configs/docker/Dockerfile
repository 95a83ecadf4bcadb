# Build from the root of the repository. `--build-context package=DIRECTORY` takes DIRECTORY/quorate.deb instead of compiling.
ARG BASE=debian:trixie-slim

FROM rust:1-trixie AS package
WORKDIR /source
COPY . .
RUN cargo xtask package --no-tests && cp target/package/quorate.deb /

FROM ${BASE} AS unpacked
COPY --from=package /quorate.deb /
RUN dpkg-deb --extract /quorate.deb /files

FROM ${BASE}
RUN apt-get update \
    && apt-get install --yes --no-install-recommends ca-certificates curl libstdc++6 \
    && rm -rf /var/lib/apt/lists/* \
    && install -d -o 10001 -g 10001 /data
COPY --from=unpacked /files/usr/bin/quorate /usr/bin/
COPY --from=unpacked /files/usr/share/doc/quorate /usr/share/doc/quorate
USER 10001:10001
ENV QUORATE_NODE_DATA_DIR=/data/node QUORATE_LISTEN_CLIENT=0.0.0.0:50051 QUORATE_LISTEN_METRICS=0.0.0.0:9090
VOLUME /data
EXPOSE 50051 9090
HEALTHCHECK --interval=10s --start-period=1m CMD ["curl", "--fail", "--silent", "--noproxy", "*", "http://127.0.0.1:9090/readyz"]
ENTRYPOINT ["quorate"]
# A secured cluster of one node, for clients on the container's host. It writes admin.key and ca.pem to /data/node.
CMD ["server", "--set", "node.id=1", "--set", "cluster.voters=1=127.0.0.1:50052", "--set", "node.client_address=127.0.0.1:50051", \
    "--set", "tls.names=localhost", "--set", "kafka.initial_rebalance_delay_ms=0", "--set", "storage.max_reserve_bytes=256MiB"]
