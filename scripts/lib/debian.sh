# shellcheck shell=bash
# Debian packages: installed on the machine, or unpacked into the shared cache. Sourced after common.sh.

# shellcheck source-path=SCRIPTDIR source=cache.sh
source "$ROOT/scripts/lib/cache.sh"

# The release of the distribution decides the packages' versions.
UNPACKED="$TOOLS/debian-$(cache_key /etc/os-release)"
# redis-cli and redis-benchmark, with their libraries.
# shellcheck disable=SC2034
REDIS_TOOLS=(libatomic1 libjemalloc2 liblzf1 redis-tools)
APT_OPTIONS=(-o Acquire::Retries=1 -o Acquire::http::Timeout=20 -o DPkg::Lock::Timeout=300)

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
    apt-get "${APT_OPTIONS[@]}" install --yes --no-install-recommends "$@" >&2 && return
    apt-get "${APT_OPTIONS[@]}" update >&2
    apt-get "${APT_OPTIONS[@]}" install --yes --no-install-recommends "$@" >&2
}

# unpack PACKAGE...: needs no root, and starts no server. Stops at the first package that fails.
unpack() {
    local package
    for package in "$@"; do
        install_once "$UNPACKED/packages/$package" "the Debian package $package" \
            "This needs Debian or Ubuntu. Check that 'apt-get update' works as root." extract_package "$package" || return
    done
}

# extract_package DIRECTORY PACKAGE: all packages share UNPACKED, in which they find each other's libraries.
extract_package() {
    local download=(limited apt-get "${APT_OPTIONS[@]}" download "$2")
    mkdir "$1" && cd "$1" || return
    "${download[@]}" || { ((EUID == 0)) && limited apt-get "${APT_OPTIONS[@]}" update && "${download[@]}"; } || return
    dpkg-deb --extract "$2"_*.deb "$UNPACKED" && rm -- "$2"_*.deb
}

# Runs a command with the unpacked packages on its program and library paths.
with_unpacked() {
    local libraries
    libraries="$UNPACKED/usr/lib/$(uname -m)-linux-gnu${LD_LIBRARY_PATH:+:$LD_LIBRARY_PATH}"
    PATH="$UNPACKED/usr/bin:$UNPACKED/usr/sbin:$PATH" LD_LIBRARY_PATH="$libraries" "$@"
}
