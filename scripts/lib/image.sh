# shellcheck shell=bash
# Builds the Docker image from prebuilt programs, for scripts/release and the long tier. Sourced after common.sh.

BASE_IMAGE=debian:12-slim

# for_prebuilt_programs DOCKERFILE VERSION COMMIT: makes a copy of the Dockerfile independent of the Rust image.
for_prebuilt_programs() {
    sed -i -e "s/^\(ARG BUILDER=\).*/\1$BASE_IMAGE/" -e "s/^\(ARG KV_VERSION=\).*/\1$2/" -e "s/^\(ARG KV_COMMIT=\).*/\1$3/" "$1"
}

# Prints the first builder that works here and has the base image. It pulls nothing.
image_builder() {
    if docker image inspect "$BASE_IMAGE" >/dev/null 2>&1; then
        say docker
    else
        buildah inspect --type image "$BASE_IMAGE" >/dev/null 2>&1 && say buildah
    fi
}

# build_image BUILDER ARCHIVE TAG FILE: builds the image of an unpacked archive, and saves it in FILE for `docker load`.
build_image() {
    local options=(--tag "$3" --file "$2/deploy/docker/Dockerfile" --build-arg "KV_SOURCE=${KV_SOURCE:-}")
    if [[ "$1" == docker ]]; then
        docker build "${options[@]}" "$2"
        docker save --output "$4" "$3"
    else
        # The OCI format has no health check. buildah's own limits can be above the hard ones of this process.
        buildah bud --pull=never --format docker --network host --ulimit nofile=4096:4096 --ulimit nproc=4096:4096 \
            "${options[@]}" "$2" </dev/null
        buildah push "$3" "docker-archive:$4:$3"
    fi
}

# bootstrap_base_system DIRECTORY: a stand-in for the base image in DIRECTORY/root, for machines without a registry. It has
# the Dockerfile's packages in a local repository. Needs root.
bootstrap_base_system() {
    local root="$1/root"
    mkdir -p "$root" && limited unshare --mount debootstrap --variant=minbase bookworm "$root" || return
    rm -f -- "$root"/var/cache/apt/archives/*.deb
    mkdir -p "$root/srv/repo/partial"
    limited apt-get --yes -o Dir::State::status="$root/var/lib/dpkg/status" -o Dir::Cache::archives="$root/srv/repo" \
        install --download-only --no-install-recommends ca-certificates curl || return
    (cd "$root/srv/repo" && dpkg-scanpackages . >Packages) || return
    say 'deb [trusted=yes] file:/srv/repo ./' >"$root/etc/apt/sources.list"
}
