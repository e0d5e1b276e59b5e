# Builds the image. It needs no feature of BuildKit:
#
#   docker build --tag kv --file deploy/docker/Dockerfile .
#
# In a clone, this compiles the programs of scripts/cluster. In the unpacked archive of a release, it packages the archive's
# programs. For those of scripts/dist, give target/production as the context, and --build-arg BUILDER=debian:12-slim.
#
# scripts/release replaces the defaults of BUILDER, KV_VERSION and KV_COMMIT in the archive's copy of this file.
ARG BUILDER=rust:1.100-bookworm
FROM ${BUILDER} AS build

WORKDIR /src
COPY . .
# The commit for --version, because the context has no .git.
ARG KV_COMMIT=""
RUN if [ -f Cargo.toml ]; then \
        scripts/install \
        && cargo fetch --locked \
        && bash -euo pipefail -c 'source scripts/lib/common.sh; build_release' \
        && python3 -B scripts/notices.py >THIRD-PARTY-NOTICES.txt \
        && install -D -t /out/bin target/release/kv-node target/release/kvctl \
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
# A new volume takes the owner and mode of its mount point. Group 0 admits an arbitrary user id, as on OpenShift.
# Other users can enter the working directory, so that the node can tell them what is wrong.
# hadolint ignore=DL3008
RUN apt-get update \
    && apt-get install --yes --no-install-recommends ca-certificates curl \
    && rm -rf /var/lib/apt/lists/* \
    && useradd --uid 10001 --user-group --home-dir /var/lib/kv --shell /usr/sbin/nologin kv \
    && install -d -o kv -g 0 -m 0771 /var/lib/kv /var/lib/kv-backups

COPY --from=build /out/bin/ /usr/local/bin/
COPY --from=build /out/doc/ /usr/share/doc/kv/

ARG KV_VERSION=0.1.2
ARG KV_COMMIT=""
# The repository's URL.
ARG KV_SOURCE=""
LABEL org.opencontainers.image.title="kv" \
      org.opencontainers.image.version="${KV_VERSION}" \
      org.opencontainers.image.revision="${KV_COMMIT}" \
      org.opencontainers.image.source="${KV_SOURCE}" \
      org.opencontainers.image.licenses="Apache-2.0"

# Selects the defaults of a single node, and doctor's advice.
ENV KV_CONTAINER=docker
ENV KV_DATA_DIR=/var/lib/kv/node
# IPv6 and IPv4, or IPv4 alone on a host without IPv6.
ENV KV_LISTEN=[::]:7001
ENV KV_HTTP_LISTEN=[::]:7101

USER 10001:10001
# kvctl writes support bundles and exports here.
WORKDIR /var/lib/kv
VOLUME /var/lib/kv
EXPOSE 7001 7101 6379 2379
# `kv-node config` with the running node's arguments prints its HTTP address, whether a flag, a variable or a file sets it.
# Docker passes its client's proxy settings to every container.
# hadolint ignore=DL3025
HEALTHCHECK --interval=5s --start-period=2m CMD address="$(tail -z -n +2 "/proc/$(pidof -s kv-node)/cmdline" \
        | xargs -0 kv-node config | sed -n 's/\[::\]/127.0.0.1/; s/^http_listen = "\(.*\)"$/\1/p')" \
    && curl --fail --silent --show-error --globoff --noproxy '*' "http://$address/readyz?rejoined" || exit 1
ENTRYPOINT ["kv-node"]
