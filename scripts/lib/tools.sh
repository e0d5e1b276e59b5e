# shellcheck shell=bash
# The programs that tests and linters need besides Rust. Sourced after common.sh and debian.sh.
#
# An install_* function reports its own failure, which `required_in_ci` makes fatal with CI=true. The stage that needs a
# program asks a have* function, which fails the stage with CI=true and otherwise lists what did not run.

# shellcheck source-path=SCRIPTDIR source=python.sh
source "$ROOT/scripts/lib/python.sh"
# shellcheck source-path=SCRIPTDIR source=registries.sh
source "$ROOT/scripts/lib/registries.sh"
# shellcheck source-path=SCRIPTDIR source=cargo-tools.sh
source "$ROOT/scripts/lib/cargo-tools.sh"

PATH+=":$UNPACKED/usr/bin"

APPLICATIONS="$ROOT/tests/redis/applications"
ETCD_CLIENTS="$ROOT/tests/etcd/clients"
# shellcheck disable=SC2034 # used by languages.sh and lints.sh
NPM_PACKAGES="$(npm_packages_of "$APPLICATIONS")" ETCD_NPM_PACKAGES="$(npm_packages_of "$ETCD_CLIENTS")"

# skip REASON: reports something that cannot run. With CI=true everything must run.
skip() {
    [[ "${CI:-}" != true ]] || die "CI=true allows no skipped check: $1"
    note "SKIPPED $1"
    say "$1" >>"$TEST_SKIPS"
}

# have PROGRAM CHECK: whether PROGRAM is installed. If it is not, CHECK is reported as skipped.
have() {
    command -v "$1" >/dev/null && return
    skip "$2: $1 is not installed"
    return 1
}

# have_installed CHECK NAME INSTALLER...: the same for NAME, which the command INSTALLER installs if it is missing.
have_installed() {
    "${@:3}" && return
    skip "$1: $2 cannot be installed"
    return 1
}

# have_python CHECK
have_python() {
    have_installed "$1" "the Python packages" install_python
}

# have_cargo_deny CHECK
have_cargo_deny() {
    install_cargo_tool cargo-deny "$DENY_VERSION" || true
    have cargo-deny "$1"
}

# required_in_ci INSTALLER...
required_in_ci() {
    "$@" || [[ "${CI:-}" != true ]] || die "CI=true needs every dependency of the tests, and the one above cannot be installed"
}

# install_conda NAME VERSION: conda-forge's package, into $TOOLS/NAME-VERSION. Fails silently without micromamba.
install_conda() {
    is_installed "$TOOLS/$1-$2" || command -v micromamba >/dev/null || return 1
    install_once "$TOOLS/$1-$2" "$1 $2 from conda-forge" "Check that micromamba reaches conda-forge." create_conda_prefix "$1=$2"
}

create_conda_prefix() {
    limited micromamba create --yes --quiet --prefix "$1" --channel conda-forge "$2"
}

# install_in_ci PROGRAM:PACKAGE...: installs the Debian package of each missing program, but only with CI=true.
install_in_ci() {
    local pair
    [[ "${CI:-}" == true ]] || return 0
    for pair in "$@"; do
        command -v "${pair%:*}" >/dev/null || install_system_package "${pair#*:}"
    done
}

install_system_package() {
    note "installing the Debian package $1"
    required_in_ci installing "the Debian package $1" "Install it as root, or check that 'apt-get update' works." install_packages "$1"
}

install_postgresql() {
    installing PostgreSQL "Run 'scripts/install --postgresql' as root, or put initdb and postgres on the PATH." \
        "$ROOT/scripts/install" --postgresql
}

# unpack_for PROGRAM PACKAGE...: on a machine without apt, its own PROGRAM takes the packages' place.
unpack_for() {
    if command -v apt-get >/dev/null || ! command -v "$1" >/dev/null; then unpack "${@:2}"; fi
}

install_redis_npm() {
    install_npm "$APPLICATIONS" --omit=optional
}

install_etcd_npm() {
    install_npm "$ETCD_CLIENTS" --omit=optional
}

# The libraries of the Redis applications and the etcd clients in Go and Java.
install_application_modules() {
    local modules=({"$APPLICATIONS","$ETCD_CLIENTS"}/*/go.mod)
    install_go_modules "${modules[@]%/*}"
}

install_application_jars() {
    install_jars "$APPLICATIONS/sentinel_java" && install_jars "$ETCD_CLIENTS/java"
}

install_gate_tools() {
    required_in_ci install_postgresql
    if [[ "${CI:-}" == true ]] && ! python3 -c 'import ensurepip' 2>/dev/null; then install_system_package python3-venv; fi
    install_in_ci npm:npm openssl:openssl ruby:ruby mkfs.ext4:e2fsprogs clang-tidy-22:clang-tidy-22
    required_in_ci unpack_for redis-server "${REDIS_TOOLS[@]}" redis-server
    required_in_ci install_python
    required_in_ci install_redis_npm
}

install_long_tier_tools() {
    install_in_ci chromium:chromium sidekiq:ruby-sidekiq dpkg-shlibdeps:dpkg-dev systemd-analyze:systemd ip:iproute2 curl:curl groff:groff-base
    required_in_ci unpack_for prometheus prometheus prometheus-redis-exporter libnss-wrapper
}

# For the long tier's tests of other projects' clients.
install_application_libraries() {
    required_in_ci install_etcd_npm
    required_in_ci install_application_modules
    required_in_ci install_application_jars
}
