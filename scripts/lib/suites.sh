# shellcheck shell=bash
# The stages that the gate and the long tier share. TEST_TIER decides how much of each runs. Sourced after common.sh.

# shellcheck source-path=SCRIPTDIR source=python.sh
source "$ROOT/scripts/lib/python.sh"
# shellcheck source-path=SCRIPTDIR source=debian.sh
source "$ROOT/scripts/lib/debian.sh"
# shellcheck source-path=SCRIPTDIR source=tools.sh
source "$ROOT/scripts/lib/tools.sh"
# shellcheck source-path=SCRIPTDIR source=stages.sh
source "$ROOT/scripts/lib/stages.sh"
# shellcheck source-path=SCRIPTDIR source=languages.sh
source "$ROOT/scripts/lib/languages.sh"
# shellcheck source-path=SCRIPTDIR source=last-results.sh
source "$ROOT/scripts/lib/last-results.sh"

BUILT="$CARGO_TARGET_DIR/debug"
# Options with which cargo-nextest uses the tests of the stage `build`, and compiles nothing.
BUILT_TESTS=(--cargo-metadata "$BUILT/metadata.json" --binaries-metadata "$BUILT/tests.json")
# Filters of cargo-nextest. The tests in tests/tests/repository start no clusters.
CLUSTER_TESTS='binary_id(kv-tests::nodes) - test(/^repository::/)'
MODEL_TESTS='package(kv-model)'
UNIT_TESTS="not (($CLUSTER_TESTS) | $MODEL_TESTS)"

# The programs that cluster tests start.
mapfile -t NODE_PROGRAMS <"$ROOT/scripts/lib/node-programs.txt"
NODE_PROGRAMS=("${NODE_PROGRAMS[@]/#/--bin=}")

# Installations come before builds, so that a run of one stage at a time reports a failed one at once.
NEEDS+=([tools]=install [build]=install [programs]=install [unit]='tools build' [cluster]='tools build' [drivers]=tools)
NEEDS+=([compat]='tools programs' [deploy]='tools programs' [web]='tools programs' [redis]='tools programs')
NEEDS+=([etcd]='tools programs' [transfers]='tools programs' [clients]='drivers programs' [restless]='drivers programs')

# A failed test shows its message, not forty frames of the test runner. Panics keep their backtraces.
export RUST_LIB_BACKTRACE="${RUST_LIB_BACKTRACE:-0}"

# Everything except documentation and the long tier's results, as pathspecs of git.
CODE_FILES=(. ':!*.md' ':!docs' ':!tests/proof')
# The files that kv-node and kvctl are built from.
PROGRAM_FILES=(Cargo.toml Cargo.lock .cargo scripts/{dist,rocksdb} 'kv-*' ':!*.md' ':!kv-*/tests/*' ':!kv-*[/_]tests.rs')
PROGRAM_FILES+=(':!kv-client/'{examples,spec,python,typescript,go,java})
# The golden scripts. Other directories of this name hold the product's code.
PROGRAM_FILES+=(':!kv-*/'{controller,lock_wait,redis_rounds,router,state_machine}'/scripts/*')

# Prints the last commit that changed the programs, or nothing outside a clone.
program_commit() {
    git -C "$ROOT" log -1 --format=%H -- "${PROGRAM_FILES[@]}" 2>/dev/null | cut -c 1-10 || true
}

# files_hash PATHSPEC...: a hash of these files as they are now, committed or not. Unlike a commit id, it survives a rebase
# and a commit of results.
files_hash() {
    git ls-files -z --cached --others --exclude-standard -- "$@" | LC_ALL=C sort -zu |
        { xargs -0 sha256sum 2>/dev/null || true; } | sha256sum | cut -c 1-16
}

code_hash() {
    files_hash "${CODE_FILES[@]}"
}

product_hash() {
    files_hash "${PROGRAM_FILES[@]}"
}

tree_seed() {
    say "$((16#$(code_hash | cut -c 1-7)))"
}

use_seed() {
    [[ "$1" =~ ^[0-9]{1,9}$ ]] || die "TEST_SEED must be a number of at most nine digits, not '$1'"
    export TEST_SEED="$1" PROPTEST_RNG_SEED="$1"
    note "seed: TEST_SEED=$1"
}

# Parts of the long tier that run together install in turn. The lock ends with the calling shell.
lock_installs() {
    mkdir -p "$CARGO_TARGET_DIR"
    exec 5>"$CARGO_TARGET_DIR/.install.lock"
    flock 5
}

stage_install() (
    lock_installs
    "$ROOT/scripts/install"
    cargo fetch --locked
    install_cargo_tool cargo-nextest "$NEXTEST_VERSION" || die "cargo-nextest, which runs the tests, cannot be installed"
)

# Builds the Rust tests and the programs that they start.
stage_build() {
    local targets="${TEST_TARGETS:---tests}"
    cargo_build "${TEST_BUILD[@]}" "${NODE_PROGRAMS[@]}" "$targets"
    # With these lists cargo-nextest does not call cargo again, so it never waits for the lock that clippy holds.
    cargo metadata --locked --format-version 1 >"$BUILT/metadata.json"
    cargo nextest list "${TEST_BUILD[@]}" "$targets" --list-type binaries-only --message-format json >"$BUILT/tests.json"
    # While the kernel writes a build back, a node on the same disk can wait for seconds for any of its files.
    sync --file-system "$CARGO_TARGET_DIR"
}

# Builds the programs that the suites of other languages start.
stage_programs() {
    build_test_programs
}

# rust_tests FILTER [OPTION...]: appends each test's CPU time to $LOGS/cpu-seconds.
rust_tests() {
    if [[ -x "$PYTHON" ]]; then export KV_PYTHON="$PYTHON"; fi
    export TEST_CPU_LOG="$LOGS/cpu-seconds"
    cargo nextest run --config "target.'cfg(unix)'.runner=['$ROOT/scripts/lib/timed-test']" \
        "${BUILT_TESTS[@]}" --filterset "$@"
}

stage_unit() {
    rust_tests "$UNIT_TESTS" "${RUN_OPTIONS[@]}"
}

stage_cluster() {
    rust_tests "$CLUSTER_TESTS" "${RUN_OPTIONS[@]}"
}

# Options of cargo-nextest for the tier.
RUN_OPTIONS=()
