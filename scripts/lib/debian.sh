# shellcheck shell=bash
# Debian packages: installed on the machine, or unpacked beside the build.

UNPACKED="$CARGO_TARGET_DIR/unpacked"
# redis-cli and redis-benchmark, with their libraries.
# shellcheck disable=SC2034
REDIS_TOOLS=(libatomic1 libjemalloc2 liblzf1 redis-tools)

# install_packages PACKAGE...: needs root.
install_packages() {
    note "installing: $*"
    export DEBIAN_FRONTEND=noninteractive
    local clusters=/etc/postgresql-common/createcluster.conf
    if [[ " $* " == *" postgresql "* && ! -e "$clusters" ]]; then
        # Without this setting the package starts a server.
        mkdir -p "${clusters%/*}"
        echo 'create_main_cluster = false' >"$clusters"
    fi
    # The package lists are updated only if they are missing or stale.
    apt-get install --yes --no-install-recommends "$@" >&2 && return
    apt-get update >&2
    apt-get install --yes --no-install-recommends "$@" >&2
}

# unpack PACKAGE: needs no root, and starts no server.
unpack() {
    if [[ -d "$UNPACKED/usr/share/doc/$1" ]]; then return; fi
    mkdir -p "$UNPACKED"
    (
        cd "$UNPACKED" &&
            { apt-get download "$1" || { apt-get update && apt-get download "$1"; }; } &&
            dpkg-deb --extract "$1"_*.deb .
    ) >&2
}

# Runs a command with the unpacked packages on its program and library paths.
with_unpacked() {
    local libraries
    libraries="$UNPACKED/usr/lib/$(uname -m)-linux-gnu${LD_LIBRARY_PATH:+:$LD_LIBRARY_PATH}"
    PATH="$UNPACKED/usr/bin:$UNPACKED/usr/sbin:$PATH" LD_LIBRARY_PATH="$libraries" "$@"
}
