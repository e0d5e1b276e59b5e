# Builds the image from source:
#
#   docker build --tag kv --file deploy/docker/Dockerfile .
#
# With target/production as the context, it packages the faster, profile-guided binaries of scripts/dist instead.
# In the unpacked archive of a release, the same command packages the archive's binaries.
FROM rust:1.95-bookworm AS build

WORKDIR /src
COPY . .
# The commit for --version, because the context has no .git.
ARG KV_COMMIT=""
# The caches keep the crates and the compiled RocksDB between builds. RUSTFLAGS replaces the test flags of .cargo/config.toml.
RUN --mount=type=cache,target=/usr/local/cargo/registry,sharing=locked \
    --mount=type=cache,target=/root/.cache/kv,sharing=locked \
    if [ -f Cargo.toml ]; then \
        scripts/install \
        && cargo fetch --locked \
        && rocksdb="$(scripts/rocksdb --production)" \
        && eval "$rocksdb" \
        && RUSTFLAGS="" cargo build --profile dist --locked -p kv-node -p kvctl \
        && python3 -B scripts/notices.py >THIRD-PARTY-NOTICES.txt \
        && install -D -t /out/bin target/dist/kv-node target/dist/kvctl \
        && rm -r target; \
    elif [ -f bin/kv-node ]; then \
        install -D -t /out/bin bin/kv-node bin/kvctl; \
    else \
        install -D -t /out/bin kv-node kvctl; \
    fi \
    && install -D -m 0644 -t /out/doc LICENSE THIRD-PARTY-NOTICES.txt

FROM debian:12-slim

# The health check and the scripts of the Helm chart need curl.
# Backups to S3 need the CA certificates. They are not pinned, so that the image gets the latest list.
# hadolint ignore=DL3008
RUN apt-get update \
    && apt-get install --yes --no-install-recommends ca-certificates curl \
    && rm -rf /var/lib/apt/lists/* \
    && useradd --uid 10001 --user-group --home-dir /var/lib/kv --shell /usr/sbin/nologin kv \
    && install -d -o kv -g kv -m 0700 /var/lib/kv

COPY --from=build /out/bin/ /usr/local/bin/
COPY --from=build /out/doc/ /usr/share/doc/kv/

ENV KV_DATA_DIR=/var/lib/kv/node
# IPv6 and IPv4, or IPv4 alone on a host without IPv6.
ENV KV_LISTEN=[::]:7001
ENV KV_HTTP_LISTEN=[::]:7101

USER 10001:10001
VOLUME /var/lib/kv
EXPOSE 7001 7101
# Docker passes its client's proxy settings to every container.
HEALTHCHECK --interval=5s --start-period=2m CMD ["curl", "--fail", "--silent", "--noproxy", "*", "http://127.0.0.1:7101/readyz"]
ENTRYPOINT ["kv-node"]
