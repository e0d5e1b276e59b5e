# shellcheck shell=bash
# Runs one part of the long tier, and appends a record for each attempt of a stage. Sourced after suites.sh, whose hooks it
# replaces. scripts/results/proof.py decides from the records which stages remain; docs/testing/results.md has the rules.

tested_commit() {
    local dirty=
    [[ -z "$(git status --porcelain -- "${CODE_FILES[@]}")" ]] || dirty=-dirty
    say "$(git rev-parse --short=10 HEAD)$dirty"
}

machine() {
    say "$CORES cores ($(sed -n 's/^model name[[:space:]]*: //p;T;q' /proc/cpuinfo)), Linux $(uname -r)"
}

# runs_directory STAGE
runs_directory() {
    say "$LOGS/runs/${1//:/-}"
}

before_stage() {
    KV_PROOF_RUNS="$(runs_directory "$1")"
    export KV_PROOF_RUNS TEST_SKIPS="$KV_PROOF_RUNS/skipped"
    mkdir -p "$KV_PROOF_RUNS"
    # The first file's time is the stage's start.
    touch "$KV_PROOF_RUNS/started" "$TEST_SKIPS"
    # The part's lock.
    exec 4>&-
}

after_stage() {
    local stage
    for stage in "${PLAN[@]}"; do
        if [[ "${RESULTS[$stage]:-}" =~ passed|FAILED ]] && ! has_word "$RECORDED" "$stage"; then
            proof_results end "$PART" "$stage" "${RESULTS[$stage],,}"
            RECORDED+=" $stage"
            cat "$(runs_directory "$stage")/skipped" >>"$TEST_SKIPS"
        fi
    done
}

# run_part PART JOBS STAGE...: runs the stages that remain, all with RESTART, or those that ONLY_STAGES lists. FAILED_STAGES
# lists the stages that failed.
run_part() {
    local jobs="$2" stages=("${@:3}") TEST_SEED="${TEST_SEED:-}" resumption seed remaining known
    PART="$1" RECORDED='' PRODUCT="$(product_hash)"
    local choice=(--stages "${stages[*]}" --only "${ONLY_STAGES:-}" --product "$PRODUCT" ${RESTART:+--restart})
    note "==== $PART"
    mkdir -p "$PENDING_RESULTS"
    exec 4>"$PENDING_RESULTS/$PART.lock"
    flock --wait 2 4 || die "the part $PART is already running"
    resumption="$(proof_results resume "$PART" "${choice[@]}")"
    seed="${resumption#*|}"
    read -ra remaining <<<"${resumption%|*}"
    ((${#remaining[@]} == ${#stages[@]})) || note "running only ${remaining[*]}"
    # A fresh seed could avoid the failure.
    use_seed "${TEST_SEED:-${seed:-$((SRANDOM % 1000000000))}}"
    begin_run "$CARGO_TARGET_DIR/logs/proof/$PART/$(date +%F-%H%M%S)"
    known="$(plan "${stages[@]}" && say "${PLAN[*]}")"
    plan "${remaining[@]}"
    proof_results begin "$PART" "${choice[@]}" --known "$known" --plan "${PLAN[*]}" --logs "$LOGS" \
        --commit "$(tested_commit)" --committed "$(TZ=UTC git log -1 --format=%cd --date=iso-strict-local)" \
        --code "$(code_hash)" --seed "$TEST_SEED" --machine "$(machine)" ${ONLY_CHANGED:+--changed}
    # Recorded first, because a test that is stopped may blame the nodes that were stopped with it.
    trap 'proof_results close "$PART" || true; stop_stages; exit 130' INT TERM HUP
    run_stages "$jobs"
    trap - INT TERM HUP
    proof_results close "$PART"
    exec 4>&-
    report_stages
    report_skips
}
