# shellcheck shell=bash
# The stages that need other languages than Rust: the Python suites and the client libraries. Sourced by suites.sh.

# Each language, with the program that shows that its toolchain is installed.
LANGUAGES=(python:python3 typescript:npm go:go java:mvn)

stage_tools() (
    lock_installs
    install_gate_tools
    [[ "${TEST_TIER:-}" != long ]] || install_long_tier_tools
)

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
