# shellcheck shell=bash
# The programs that tests and linters need besides Rust. Sourced after common.sh, python.sh and debian.sh.
#
# install_* functions are best effort. The stage that needs a program asks `have`, which fails the stage with CI=true and
# otherwise lists what did not run.

TOOLS="$CACHE/tools"
NEXTEST_VERSION=0.9.132
DENY_VERSION=0.19.0
PATH="$TOOLS/cargo-nextest-$NEXTEST_VERSION/bin:$TOOLS/cargo-deny-$DENY_VERSION/bin:$PATH:$UNPACKED/usr/bin"

APPLICATIONS="$ROOT/tests/redis/applications"
NPM_PACKAGES="$CARGO_TARGET_DIR/npm"
ETCD_CLIENTS="$ROOT/tests/etcd/clients"
ETCD_NPM_PACKAGES="$CARGO_TARGET_DIR/npm-etcd"
# They check JavaScript and the console's style sheet.
NPM_TOOLS=(--package typescript@7.1.2 --package @biomejs/biome@2.6.11)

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

# have_python CHECK: the same for the Python environment.
have_python() {
    install_python && return
    skip "$1: the Python packages cannot be installed"
    return 1
}

# install_conda NAME VERSION: conda-forge's package, into $TOOLS/NAME-VERSION.
install_conda() {
    local directory="$TOOLS/$1-$2"
    [[ ! -f "$directory/installed" ]] || return 0
    command -v micromamba >/dev/null || return 1
    note "installing $1 $2"
    rm -rf -- "$directory"
    micromamba create --yes --quiet --prefix "$directory" --channel conda-forge "$1=$2" >&2 && touch "$directory/installed"
}

# install_cargo_tool NAME VERSION: conda-forge's build where micromamba is installed, which takes seconds; else from source.
install_cargo_tool() {
    local name="$1" version="$2" directory="$TOOLS/$1-$2"
    [[ ! -x "$directory/bin/$name" ]] || return 0
    install_conda "$name" "$version" && return
    note "compiling $name once, which takes several minutes"
    env -u CARGO_TARGET_DIR cargo install --locked --root "$directory" --version "$version" "$name" >&2
}

# have_cargo_deny CHECK: like `have`, but installs it first.
have_cargo_deny() {
    install_cargo_tool cargo-deny "$DENY_VERSION" || true
    have cargo-deny "$1"
}

# install_in_ci PROGRAM:PACKAGE...: installs the Debian package of each missing program, but only with CI=true.
install_in_ci() {
    local pair
    [[ "${CI:-}" == true ]] || return 0
    for pair in "$@"; do
        command -v "${pair%:*}" >/dev/null || install_packages "${pair#*:}" || true
    done
}

# install_npm SOURCE DIRECTORY: installs the packages that SOURCE/package-lock.json pins.
install_npm() {
    if cmp --quiet "$1/package-lock.json" "$2/installed.json"; then return; fi
    rm -rf -- "$2"
    mkdir -p "$2"
    cp "$1"/package{,-lock}.json "$2"
    npm ci --prefix "$2" --ignore-scripts --omit=optional --no-audit --no-fund >&2 &&
        cp "$1/package-lock.json" "$2/installed.json"
}

# npm_tools COMMAND: runs a shell command that finds tsc and biome.
npm_tools() {
    npx --yes --prefer-offline "${NPM_TOOLS[@]}" --call "$1"
}

install_gate_tools() {
    local package
    "$ROOT/scripts/install" --postgresql || true
    if [[ "${CI:-}" == true ]]; then python3 -c 'import ensurepip' 2>/dev/null || install_packages python3-venv || true; fi
    install_in_ci npm:npm mvn:maven openssl:openssl ruby:ruby mkfs.ext4:e2fsprogs clang-tidy:clang-tidy
    command -v shellcheck >/dev/null || unpack shellcheck || true
    for package in "${REDIS_TOOLS[@]}" redis-server; do
        unpack "$package" || true
    done
    install_python || true
    install_npm "$APPLICATIONS" "$NPM_PACKAGES" || true
    install_npm "$ETCD_CLIENTS" "$ETCD_NPM_PACKAGES" || true
}

install_long_tier_tools() {
    local package
    install_in_ci chromium:chromium sidekiq:ruby-sidekiq dpkg-shlibdeps:dpkg-dev systemd-analyze:systemd ip:iproute2 curl:curl groff:groff-base
    for package in prometheus prometheus-redis-exporter libnss-wrapper; do
        unpack "$package" || true
    done
}
