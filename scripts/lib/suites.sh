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

BUILT="$CARGO_TARGET_DIR/debug"
# Each language, with the program that shows that its toolchain is installed.
LANGUAGES=(python:python3 typescript:npm go:go java:mvn)
# Filters of cargo-nextest. The tests in tests/tests/repository start no nodes.
CLUSTER_TESTS='binary_id(kv-tests::nodes) - test(/^repository::/)'

NEEDS+=([tools]=install [build]=install [unit]='build tools' [compat]='build tools' [deploy]='build tools' [web]='build tools')
NEEDS+=([cluster]='build tools' [redis]='build tools' [etcd]='build tools' [drivers]=tools [clients]='build drivers')
# Some unit tests need a core to themselves (.config/nextest.toml), and the cluster tests run dozens of busy threads.
CONFLICTS+=([unit]=cluster [cluster]=unit)

# A failed test shows its message, not forty frames of the test runner. Panics keep their backtraces.
export RUST_LIB_BACKTRACE="${RUST_LIB_BACKTRACE:-0}"

# Everything except documentation and the long tier's results, as pathspecs of git.
CODE_FILES=(. ':!*.md' ':!docs' ':!tests/proof')
PENDING_RESULTS="$CARGO_TARGET_DIR/proof"

# A hash of the code as it is now, committed or not. Unlike a commit id, it survives a rebase and a commit of results.
code_hash() {
    git ls-files -z --cached --others --exclude-standard -- "${CODE_FILES[@]}" | LC_ALL=C sort -zu |
        { xargs -0 sha256sum 2>/dev/null || true; } | sha256sum | cut -c 1-16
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

stage_tools() (
    lock_installs
    install_gate_tools
    [[ "${TEST_TIER:-}" != long ]] || install_long_tier_tools
)

# The one build of all test programs and binaries.
stage_build() {
    local targets="${TEST_TARGETS:---tests}"
    build_test_programs "$targets"
    # With these lists cargo-nextest does not call cargo again, so it never waits for the lock that clippy holds.
    cargo metadata --locked --format-version 1 >"$BUILT/metadata.json"
    cargo nextest list "${TEST_BUILD[@]}" "$targets" --list-type binaries-only --message-format json >"$BUILT/tests.json"
    # While the kernel writes a build back, a node on the same disk can wait for seconds for any of its files.
    sync --file-system "$CARGO_TARGET_DIR"
}

# rust_tests FILTER [OPTION...]
rust_tests() {
    if [[ -x "$PYTHON" ]]; then export KV_PYTHON="$PYTHON"; fi
    cargo nextest run --cargo-metadata "$BUILT/metadata.json" --binaries-metadata "$BUILT/tests.json" --filterset "$@"
}

stage_unit() {
    rust_tests "not ($CLUSTER_TESTS)" "${RUN_OPTIONS[@]}"
}

stage_cluster() {
    rust_tests "$CLUSTER_TESTS" "${RUN_OPTIONS[@]}"
}

# python_suite DIRECTORY [OPTION...]
python_suite() {
    have_python "$1" || return 0
    KV_BINARIES="${TEST_BINARIES:-$BUILT}" with_unpacked "$PYTHON" -B tests/suite.py "$@"
}

stage_deploy() {
    NSS_WRAPPER="$(find "$UNPACKED" -name libnss_wrapper.so 2>/dev/null || true)" python_suite tests/deploy
}

stage_web() {
    python_suite tests/web
}

# stage_redis [NAME]: all of tests/redis, or only test_NAME.py.
stage_redis() {
    if [[ -f "$NPM_PACKAGES/installed.json" ]]; then export NODE_PATH="$NPM_PACKAGES/node_modules"; fi
    python_suite tests/redis -k "${1:+test_$1.}"
}

# stage_etcd [NAME]: all of tests/etcd, or only test_NAME.py.
stage_etcd() {
    if [[ -f "$ETCD_NPM_PACKAGES/installed.json" ]]; then export NODE_PATH="$ETCD_NPM_PACKAGES/node_modules"; fi
    python_suite tests/etcd -k "${1:+test_$1.}"
}

# Builds and lints the clients of other languages. `KV_CLIENTS=go,java` chooses some.
stage_drivers() {
    local pair language step
    : >"$LOGS/languages"
    for pair in "${LANGUAGES[@]}"; do
        language="${pair%:*}"
        if [[ ",${KV_CLIENTS:-$language}," != *",$language,"* ]]; then
            skip "the $language client: KV_CLIENTS leaves it out"
        elif have "${pair#*:}" "the $language client"; then
            for step in build lint; do
                note "-- $language: $step"
                "scripts/clients/$language" "$step"
            done
            say "$language" >>"$LOGS/languages"
        fi
    done
}

# The programs that stage_drivers built, one on a line.
drivers() {
    local language driver
    while read -r language; do
        for driver in "$CARGO_TARGET_DIR/clients/$language"/driver{,-blocking}; do
            [[ ! -f "$driver" ]] || say "$driver"
        done
    done <"$LOGS/languages"
}

# Names the drivers as the tests against real nodes expect them: rust,python,python-blocking,go.
export_drivers() {
    KV_CLIENTS="rust$(drivers | sed -E 's|.*/([^/]*)/driver|,\1|' | tr -d '\n')"
    export KV_CLIENTS
}

# Each client by itself, then all of them against real nodes.
stage_clients() {
    local language driver
    for language in $(<"$LOGS/languages"); do
        note "-- $language: test"
        KV_SPEC="$BUILT/kv-spec" "scripts/clients/$language" test
    done
    while read -r driver; do
        note "-- scenarios: $driver"
        "$BUILT/kv-spec" play -- "$driver" </dev/null
    done < <(drivers)
    export_drivers
    python_suite tests/clients
}

# result_file PART: the part's latest result, which may not be published yet.
result_file() {
    if [[ -f "$PENDING_RESULTS/$1.json" ]]; then say "$PENDING_RESULTS/$1.json"; else say "$ROOT/tests/proof/$1.json"; fi
}

# commit_age COMMIT: prints the days since it was made, and how many later commits changed the code. Prints nothing if the
# clone lacks the commit.
commit_age() {
    local commit="${1%-dirty}" made
    made="$(git log -1 --format=%cs "$commit" -- 2>/dev/null)" || return 0
    say "$((($(date -ud "$(date +%F)" +%s) - $(date -ud "$made" +%s)) / 86400))" \
        "$(git rev-list --count --no-merges "$commit..HEAD" -- "${CODE_FILES[@]}")"
}

# Prints the last result of each part of the long tier, with its commit and age.
report_long_tier() {
    local part file commit days changes older
    note
    note "Last results of the long tier (scripts/proof PART), for information:"
    for part in "${PROOF_PARTS[@]}"; do
        file="$(result_file "$part")"
        if [[ ! -f "$file" ]]; then
            printf '  %-12s no result\n' "$part"
            continue
        fi
        commit="$(json_text commit "$file")"
        read -r days changes <<<"$(commit_age "$commit")"
        older="$(json_text older_steps "$file" | wc -w)"
        printf '  %-12s %-10s on %s at %s' "$part" "$(json_text result "$file")" "$(json_text date "$file")" "$commit"
        [[ -z "$days" ]] || printf '; age in days: %d, in commits: %d' "$days" "$changes"
        ((older == 0)) || printf '; stages on older commits: %d' "$older"
        printf '\n'
    done >&2
}

# json_text FIELD FILE, of the one-line files that scripts/proof writes.
json_text() {
    sed -n "s/.*\"$1\":\"\([^\"]*\)\".*/\1/p" "$2"
}

PROOF_PARTS=(cluster storms disks pressure failpoints simulation outside servers mutants fuzz coverage leaks soak)
# Options of cargo-nextest for the tier.
RUN_OPTIONS=()
