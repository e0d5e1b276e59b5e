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

# Makes later builds link a RocksDB library of scripts/rocksdb directly, instead of the one that kv-env supplies. Arguments are
# passed to that script.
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

# Any other choice of packages gives dependencies other features, and so compiles them again (docs/adr/0008).
WORKSPACE=(--locked --workspace)
OPTIMISED=(--config "$ROOT/.cargo/optimised.toml" --config "$ROOT/.cargo/optimised-shared.toml")
# The largest layers of the node are the last to compile, so they get a codegen unit for each core.
CODEGEN_UNITS=$((CORES < 16 ? CORES : 16))
OPTIMISED+=(--config "profile.dev.package.kv-node-serving.codegen-units=$CODEGEN_UNITS")
OPTIMISED+=(--config "profile.dev.package.kv-node-state.codegen-units=$CODEGEN_UNITS")
# Load generators must be able to saturate the nodes.
GENERATORS=(--config profile.dev.package.kv-tests.opt-level=1 --config profile.dev.package.kv-workloads.opt-level=1)
GENERATORS+=(--config profile.dev.package.kv-bench.opt-level=3 --config profile.dev.package.kv-bench.incremental=false)
# Cargo's options for test programs and the programs that they start.
TEST_BUILD=("${WORKSPACE[@]}" "${OPTIMISED[@]}")
# The simulation compiles the crates that its feature changes like plain cargo, and shares the others with the optimised build.
SIMULATION=("${WORKSPACE[@]}" --config "$ROOT/.cargo/optimised-shared.toml" --features kv-sim/sim --bin kv-sim)
# A user's flags for a target replace those of .cargo/config.toml, but cargo joins them with these.
SIMULATION+=(--config "target.'cfg(all())'.rustflags=['--cfg','tokio_unstable']")
# Its modification time is the start of the last optimised build that succeeded.
OPTIMISED_STAMP="$CARGO_TARGET_DIR/.optimised"

# cargo_build OPTION...: builds into $CARGO_TARGET_DIR/debug.
cargo_build() {
    # A build script would compile RocksDB too, but cargo hides its progress.
    [[ -n "${ROCKSDB_COMPILE:-}" ]] || "$ROOT/scripts/rocksdb" >/dev/null
    local began="$OPTIMISED_STAMP.$BASHPID" status=0
    mkdir -p "$CARGO_TARGET_DIR"
    touch "$began"
    (cd "$ROOT" && cargo build "$@") || status=$?
    if ((status == 0)) && [[ " $* " == *" ${OPTIMISED[*]} "*[\ =]"kv-node "* ]]; then mv -f -- "$began" "$OPTIMISED_STAMP"; fi
    rm -f -- "$began"
    return "$status"
}

# Succeeds if no source of the product has changed since the last optimised build. A wrong answer costs only time.
optimised_build_is_current() {
    [[ -e "$OPTIMISED_STAMP" ]] || return 1
    [[ -z "$(find "$ROOT"/{kv-proto,kv-raft,kv-node,kv-client,Cargo.toml,Cargo.lock,.cargo} -newer "$OPTIMISED_STAMP" \
        -regex '.*\.\(rs\|cc\|h\|proto\|toml\|lock\)' -print -quit)" ]]
}

# copy_programs NAME...: from $CARGO_TARGET_DIR/debug, where the next unoptimised build replaces them, to $CARGO_TARGET_DIR/release.
copy_programs() {
    local name to="$CARGO_TARGET_DIR/release"
    mkdir -p "$to"
    for name in "$@"; do
        ! cmp --quiet "$CARGO_TARGET_DIR/debug/$name" "$to/$name" || continue
        # A running program cannot be overwritten.
        cp -- "$CARGO_TARGET_DIR/debug/$name" "$to/.$name.$BASHPID"
        mv -f -- "$to/.$name.$BASHPID" "$to/$name"
    done
}

# Builds the optimised kv-node and kvctl, into $CARGO_TARGET_DIR/release.
build_release() {
    note "building kv-node and kvctl"
    cargo_build "${WORKSPACE[@]}" "${OPTIMISED[@]}" --bin kv-node --bin kvctl
    copy_programs kv-node kvctl
}

# Builds the optimised kv-bench, into $CARGO_TARGET_DIR/release.
build_generator() {
    cargo_build "${WORKSPACE[@]}" "${OPTIMISED[@]}" "${GENERATORS[@]}" --bin kv-bench
    copy_programs kv-bench
}

# Builds all programs and examples, into $CARGO_TARGET_DIR/debug.
build_test_programs() {
    cargo_build "${TEST_BUILD[@]}" --bins --examples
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

# Optimises the load generators of later test builds.
optimise_load_generators() {
    TEST_BUILD=("${WORKSPACE[@]}" "${OPTIMISED[@]}" "${GENERATORS[@]}")
}

build_long_tier() {
    build_release
    build_test_programs
    rm -rf -- "$LONG_BINARIES"
    mkdir "$LONG_BINARIES"
    find "$CARGO_TARGET_DIR/debug" -mindepth 1 -maxdepth 1 -exec ln -s -t "$LONG_BINARIES" {} +
    ln -sf -t "$LONG_BINARIES" "$CARGO_TARGET_DIR"/release/{kv-node,kvctl}
}
