# shellcheck shell=bash
# The stages that need other languages than Rust: the Python suites and the client libraries. Sourced by suites.sh.

# shellcheck source-path=SCRIPTDIR source=lint-selection.sh
source "$ROOT/scripts/lib/lint-selection.sh"

# Each language, with the program that shows that its toolchain is installed.
LANGUAGES=(python:python3 typescript:npm go:go java:mvn)

# Hooks of stages.sh.
during_stages() { show_announcements; }
after_stage() { show_announcements; }

# Installs the dependencies of all planned stages first, so that a failure shows at once and under its own name.
stage_tools() (
    lock_installs
    remember_failed_installs
    install_gate_tools
    [[ "${TEST_TIER:-}" != long ]] || install_long_tier_tools
    if [[ " ${PLAN[*]}" =~ \ (redis|etcd): ]]; then install_application_libraries; fi
    if needs_tools_of scripts || needs_tools_of lints; then install_lint_tools; fi
    if needs_tools_of drivers; then install_client_tools; fi
)

needs_tools_of() {
    [[ "${TEST_TOOLS:-}" == all ]] || has_word "${PLAN[*]}" "$1"
}

is_client_chosen() {
    [[ ",${KV_CLIENTS:-$1}," == *",$1,"* ]]
}

install_client_tools() {
    local pair language
    for pair in "${LANGUAGES[@]}"; do
        language="${pair%:*}"
        is_client_chosen "$language" || continue
        required_in_ci install_client "$language" install
        if is_lint_due "the $language client"; then required_in_ci install_client "$language" install-lint; fi
    done
}

# install_client LANGUAGE COMMAND: Maven also generates code. If that fails, the stage `drivers` fails in the same way.
install_client() {
    "scripts/clients/$1" "$2" || (($? != INSTALL_FAILED))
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

stage_transfers() {
    python_suite tests/transfers
}

# stage_redis [NAME]: all of tests/redis, or only test_NAME.py.
stage_redis() {
    if is_installed "$NPM_PACKAGES"; then export NODE_PATH="$NPM_PACKAGES/node_modules"; fi
    have_libraries_of "tests/redis/test_${1:-}.py" || return 0
    python_suite tests/redis -k "${1:+test_$1.}"
}

# stage_etcd [NAME]: all of tests/etcd, or only test_NAME.py.
stage_etcd() {
    if is_installed "$ETCD_NPM_PACKAGES"; then export NODE_PATH="$ETCD_NPM_PACKAGES/node_modules"; fi
    have_libraries_of "tests/etcd/test_${1:-}.py" || return 0
    python_suite tests/etcd -k "${1:+test_$1.}"
}

# have_libraries_of FILE: these tests of the long tier compile programs. They notice a missing toolchain themselves, but
# would take a failed download for a failure of the test.
have_libraries_of() {
    [[ "$1" =~ /test_(large_applications|retries|sentinel|client_libraries)\.py$ ]] || return 0
    if command -v go >/dev/null; then have_installed "$1" "the Go modules" install_application_modules || return; fi
    [[ ! "$1" =~ large_applications|retries ]] || return 0
    if command -v mvn >/dev/null; then have_installed "$1" "the Java libraries" install_application_jars; fi
}

# Builds and lints the clients of other languages. `KV_CLIENTS=go,java` chooses some.
stage_drivers() {
    local pair language client
    : >"$LOGS/languages"
    for pair in "${LANGUAGES[@]}"; do
        language="${pair%:*}" client="the ${pair%:*} client"
        if ! is_client_chosen "$language"; then
            skip "$client: KV_CLIENTS leaves it out"
        elif have "${pair#*:}" "$client" && client_step "$language" build "$client"; then
            say "$language" >>"$LOGS/languages"
            if select_lint "$client"; then client_step "$language" lint "the lint of $client" || true; fi
        fi
    done
}

# client_step LANGUAGE STEP CHECK: returns 1 if a failed installation made it skip CHECK. Any other failure ends the stage.
client_step() {
    local status=0
    note "-- $1: $2"
    "scripts/clients/$1" "$2" || status=$?
    ((status != 0)) || return 0
    ((status == INSTALL_FAILED)) || exit "$status"
    skip "$3: its packages cannot be installed"
    return 1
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

# Each client by itself and against the types of its releases, then all of them against real nodes.
stage_clients() {
    local language driver types=(types-rust)
    for language in $(<"$LOGS/languages"); do
        note "-- $language: test"
        KV_SPEC="$BUILT/kv-spec" "scripts/clients/$language" test
        types+=("types-$language")
    done
    if have_python tests/compat; then tests/compat/check --binaries "$BUILT" "${types[@]}"; fi
    while read -r driver; do
        note "-- scenarios: $driver"
        "$BUILT/kv-spec" play -- "$driver" </dev/null
    done < <(drivers)
    export_drivers
    python_suite tests/clients
}

# stage_restless [NAME]: all of tests/restless, or only test_NAME.py.
stage_restless() {
    if is_installed "$NPM_PACKAGES"; then export NODE_PATH="$NPM_PACKAGES/node_modules"; fi
    export_drivers
    python_suite tests/restless -k "${1:+test_$1.}"
}
