# shellcheck shell=bash
# Runs one part of the long tier, records its result as it goes, and resumes it after a failure. Sourced after suites.sh.
#
# A result stays in PENDING_RESULTS until it is published together with the pages, because a test that may be running compares
# the pages with tests/proof. docs/testing/README.md describes the files.

CHECKPOINT_INTERVAL_SECONDS=30

# Joins lines into the content of a JSON string.
json_line() {
    tr -d '\\"\000-\011\013-\037' | paste -sd ';' | sed 's/; */; /g'
}

tested_commit() {
    local dirty=
    [[ -z "$(git status --porcelain -- "${CODE_FILES[@]}")" ]] || dirty=-dirty
    say "$(git rev-parse --short=10 HEAD)$dirty"
}

# current_result PART: how the part last ended on the present code; nothing if it has not run on it.
current_result() {
    local file
    file="$(result_file "$1")"
    if [[ -f "$file" && "$(json_text code "$file")" == "$(code_hash)" ]]; then json_text result "$file"; fi
}

# Takes over what earlier attempts on the same code left: always their failures, and when resuming also their passed stages.
inherit() {
    local file result failed run stage resumes=false
    file="$(result_file "$PART")"
    result="$(current_result "$PART")"
    EARLIER='' PASSED='' EARLIER_SECONDS=0
    : >"$LOGS/inherited"
    [[ -n "$result" ]] || return 0
    EARLIER="$(json_text earlier "$file")"
    if [[ "$result" == failed || "$result" == unfinished ]]; then
        failed="$(json_text failed_steps "$file")"
        EARLIER+="${EARLIER:+, }$result on $(json_text date "$file")${failed:+ ($failed)}"
        [[ -n "${RESTART:-}" ]] || resumes=true
    fi
    if "$resumes"; then
        PASSED="$(json_text passed_steps "$file")"
        EARLIER_SECONDS="$(sed 's/.*"seconds":\([0-9]*\).*/\1/' "$file")"
        # A fresh seed could avoid the failure.
        TEST_SEED="${TEST_SEED:-$(json_text seed "$file")}"
        json_text not_run "$file" | sed '/^$/d;s/; /\n/g' >"$TEST_SKIPS"
        note "resuming: $EARLIER; passed already: ${PASSED:-nothing}"
    fi
    while read -r run; do
        stage="${run#*\"stage\":\"}"
        if [[ "$run" == '{"superseded"'* || " $PASSED " == *" ${stage%%\"*} "* ]]; then
            say "$run"
        elif "$resumes" && [[ "$run" == *'"caught":1'* ]]; then
            # The stage of the mutants resumes by itself.
            say "$run"
        elif [[ "$run" =~ \"violations\":[1-9]|\"caught\":0 ]]; then
            say "{\"superseded\":true,${run#\{}"
        fi
    done <"${file}l" >"$LOGS/inherited"
}

# All runs of the part, each with the name of its stage. A line that is still being written is left out.
collect_runs() {
    local stage file
    cat "$LOGS/inherited"
    for stage in "${PLAN[@]}"; do
        for file in "$LOGS/runs/${stage/:/-}"/*.jsonl; do
            [[ ! -f "$file" ]] || sed -n "s/^{\(.*\)}\$/{\"stage\":\"$stage\",\1}/p" "$file"
        done
    done
}

# Replaces the part's pending result with the present state.
record() {
    local stage model result=passed passed="$PASSED" file="$PENDING_RESULTS/$PART.json"
    [[ ! -s "$TEST_SKIPS" ]] || result=incomplete
    for stage in "${REMAINING[@]}"; do
        if [[ "${RESULTS[$stage]:-}" == passed ]]; then passed+="${passed:+ }$stage"; else result=unfinished; fi
    done
    ((${#FAILED_STAGES[@]} == 0)) || result=failed
    model="$(sed -n 's/^model name[[:space:]]*: //p;T;q' /proc/cpuinfo | json_line)"
    collect_runs >"$file.new"
    mv "$file.new" "${file}l"
    {
        printf '{"part":"%s","commit":"%s","code":"%s","seed":"%s",' "$PART" "$COMMIT" "$CODE" "$TEST_SEED"
        printf '"date":"%s","seconds":%d,"result":"%s",' "$(date +%F)" "$((EARLIER_SECONDS + SECONDS))" "$result"
        printf '"passed_steps":"%s","failed_steps":"%s","earlier":"%s",' "$passed" "${FAILED_STAGES[*]}" "$EARLIER"
        printf '"not_run":"%s",' "$(sort -u "$TEST_SKIPS" | json_line)"
        printf '"machine":"%s cores (%s), Linux %s"}\n' "$CORES" "$model" "$(uname -r)"
    } >"$file.new"
    mv "$file.new" "$file"
    NEXT_CHECKPOINT=$((SECONDS + CHECKPOINT_INTERVAL_SECONDS))
}

before_stage() {
    export KV_PROOF_RUNS="$LOGS/runs/${1/:/-}"
    mkdir -p "$KV_PROOF_RUNS"
    # The part's lock.
    exec 4>&-
}

during_stages() {
    ((SECONDS < NEXT_CHECKPOINT)) || record
}

after_stage() {
    record
}

# run_part PART JOBS STAGE...: runs the stages that have not passed yet. FAILED_STAGES lists those that failed.
run_part() {
    local jobs="$2" stage TEST_SEED="${TEST_SEED:-}"
    PART="$1" REMAINING=() SECONDS=0
    note "==== $PART"
    mkdir -p "$PENDING_RESULTS"
    exec 4>"$PENDING_RESULTS/$PART.lock"
    flock --wait 2 4 || die "the part $PART is already running"
    COMMIT="$(tested_commit)"
    CODE="$(code_hash)"
    begin_run "$CARGO_TARGET_DIR/logs/proof/$PART/$(date +%F-%H%M%S)"
    inherit
    use_seed "${TEST_SEED:-$((SRANDOM % 1000000000))}"
    for stage in "${@:3}"; do
        [[ " $PASSED " == *" $stage "* ]] || REMAINING+=("$stage")
    done
    plan "${REMAINING[@]}"
    record
    # Recorded first, because a test that is stopped may blame the nodes that were stopped with it.
    trap 'record; stop_stages; exit 130' INT TERM HUP
    run_stages "$jobs"
    trap - INT TERM HUP
    exec 4>&-
    report_stages
    report_skips
}

# Moves the results of the parts that are not running to tests/proof.
publish_results() {
    local file
    for file in "$PENDING_RESULTS"/*.json; do
        [[ -f "$file" ]] || continue
        flock --nonblock --conflict-exit-code 0 "${file%.json}.lock" mv -t "$ROOT/tests/proof" "${file}l" "$file"
    done
}
