# Packages prebuilt binaries, because the profile-guided build runs a cluster and takes 15 minutes:
#
#   scripts/dist
#   docker build --tag kv --file deploy/docker/Dockerfile target/production
FROM debian:12-slim

# Backups to S3 need the CA certificates. They are not pinned, so that the image gets the latest list.
# hadolint ignore=DL3008
RUN apt-get update \
    && apt-get install --yes --no-install-recommends ca-certificates curl \
    && rm -rf /var/lib/apt/lists/* \
    && useradd --uid 10001 --user-group --home-dir /var/lib/kv --shell /usr/sbin/nologin kv \
    && install -d -o kv -g kv -m 0700 /var/lib/kv

COPY kv-node kvctl /usr/local/bin/

ENV KV_DATA_DIR=/var/lib/kv/node
ENV KV_LISTEN=0.0.0.0:7001
ENV KV_HTTP_LISTEN=0.0.0.0:7101

USER 10001:10001
VOLUME /var/lib/kv
EXPOSE 7001 7101
HEALTHCHECK --interval=5s --start-period=2m CMD ["curl", "--fail", "--silent", "http://127.0.0.1:7101/readyz"]
ENTRYPOINT ["kv-node"]
