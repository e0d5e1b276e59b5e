# shellcheck shell=bash
# Paths, output helpers and build commands shared by all scripts. Sourced, never run.

ROOT="$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)"
# Shared by all clones and build directories.
# shellcheck disable=SC2034
CACHE="${XDG_CACHE_HOME:-$HOME/.cache}/kv"

# A toolchain that rustup installed without a new login is not in PATH yet.
if ! command -v cargo >/dev/null && [[ -x "${CARGO_HOME:-$HOME/.cargo}/bin/cargo" ]]; then
    PATH="${CARGO_HOME:-$HOME/.cargo}/bin:$PATH"
fi

# Go's default installation directory is not in PATH either without a login shell.
if ! command -v go >/dev/null && [[ -x /usr/local/go/bin/go ]]; then
    PATH="$PATH:/usr/local/go/bin"
fi

CARGO_TARGET_DIR="${CARGO_TARGET_DIR:-$ROOT/target}"
# Cargo would resolve a relative path against its own working directory.
[[ "$CARGO_TARGET_DIR" == /* ]] || CARGO_TARGET_DIR="$PWD/$CARGO_TARGET_DIR"
export CARGO_TARGET_DIR

CORES="$(nproc 2>/dev/null || getconf _NPROCESSORS_ONLN)"

say() {
    printf '%s\n' "$*"
}

# Prints to stderr, so that stdout stays machine-readable.
note() {
    printf '%s\n' "$*" >&2
}

die() {
    printf '%s: %s\n' "${0##*/}" "$*" >&2
    exit 1
}

# Prints the script's header comment.
usage() {
    sed -n '2,/^set -euo/{/^set/d;s/^# \{0,1\}//;p}' "$0"
}

# Succeeds if a process listens on this loopback port.
port_taken() {
    (exec 3<>"/dev/tcp/127.0.0.1/$1") 2>/dev/null
}

# Makes later builds link the RocksDB library that scripts/rocksdb caches. Arguments are passed to that script.
# shellcheck disable=SC2120
link_rocksdb() {
    local variables
    variables="$("$ROOT/scripts/rocksdb" "$@")"
    eval "$variables"
}

# Two runs in one build directory would replace each other's binaries and logs. Stages do not inherit the lock.
lock_tests() {
    try_lock_tests || die "another scripts/test or scripts/proof is using $CARGO_TARGET_DIR"
}

try_lock_tests() {
    mkdir -p "$CARGO_TARGET_DIR"
    exec 6>"$CARGO_TARGET_DIR/.tests.lock"
    flock --nonblock 6
}

# Cargo's options for all test builds. Any other choice of packages or features compiles the workspace again.
TEST_PACKAGES=(--locked --workspace --features kv-node/failpoints)
TEST_BUILD=("${TEST_PACKAGES[@]}" --config "build.rustc-workspace-wrapper='$ROOT/scripts/lib/unoptimised-tests'")

# Builds the binaries that tests start, into $CARGO_TARGET_DIR/debug. Arguments are passed to cargo. Without the examples,
# dependencies would get other features than for the tests, and be compiled again.
# shellcheck disable=SC2120
build_test_programs() {
    link_rocksdb
    (cd "$ROOT" && cargo build "${TEST_BUILD[@]}" --bins --examples "$@")
}

# Cargo's options for the optimised build of a local cluster (docs/adr/0008). kv-node is the largest crate and the last,
# so it gets a codegen unit for each core.
LOCAL_BUILD=(--release --config "$ROOT/.cargo/local.toml")
LOCAL_BUILD+=(--config "profile.release.package.kv-node.codegen-units=$((CORES < 16 ? CORES : 16))")

# Builds kv-node and kvctl as users do, into $CARGO_TARGET_DIR/release.
build_release() {
    link_rocksdb
    note "building kv-node and kvctl"
    (cd "$ROOT" && cargo build "${LOCAL_BUILD[@]}" --locked -p kv-node -p kvctl)
}

# build_etcd_load FILE: builds the load generator of the etcd API. FILE is an absolute path.
build_etcd_load() {
    GOWORK=off go -C "$ROOT/tests/bench/etcd-load" build -trimpath -buildvcs=false -o "$1" .
}

# The long tier's binaries: links to the optimised kv-node and kvctl, and to the test build's other programs.
LONG_BINARIES="$CARGO_TARGET_DIR/long"

# Switches later tests to the long tier.
use_long_tier() {
    export TEST_TIER=long TEST_BINARIES="$LONG_BINARIES"
}

# Optimises the load generators of later test builds, so that they can saturate the nodes. This compiles the
# workspace again.
optimise_load_generators() {
    TEST_BUILD=("${TEST_PACKAGES[@]}" --config profile.dev.package.kv-client.opt-level=2 --config profile.dev.package.kv-tests.opt-level=1
        --config profile.dev.package.kv-workloads.opt-level=1)
}

build_long_tier() {
    build_release
    build_test_programs
    rm -rf -- "$LONG_BINARIES"
    mkdir "$LONG_BINARIES"
    find "$CARGO_TARGET_DIR/debug" -mindepth 1 -maxdepth 1 -exec ln -s -t "$LONG_BINARIES" {} +
    ln -sf -t "$LONG_BINARIES" "$CARGO_TARGET_DIR"/release/{kv-node,kvctl}
}
