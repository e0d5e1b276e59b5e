# shellcheck shell=bash
# Runs one part of the long tier, records its result as it goes, and resumes it after a failure. Sourced after suites.sh.
#
# The result of a stage stands for the commit that it ran on, until the stage runs again.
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

# has_word LIST WORD
has_word() {
    [[ " $1 " == *" $2 "* ]]
}

# choose_stages FILE STAGE...: decides from the last result which stages run now (REMAINING), and which keep their result
# (PASSED, STILL_FAILED). Without ONLY_STAGES, a part that did not pass resumes, and any other starts again.
choose_stages() {
    local file="$1" stage passed='' failed=''
    RESUMES=false REMAINING=() PASSED=() STILL_FAILED=()
    if [[ -f "$file" && -z "${RESTART:-}" && (-n "${ONLY_STAGES:-}" || "$(json_text result "$file")" =~ failed|unfinished) ]]; then
        RESUMES=true passed="$(json_text passed_steps "$file")" failed="$(json_text failed_steps "$file")"
    fi
    for stage in "${@:2}"; do
        if has_word "${ONLY_STAGES:-}" "$stage"; then
            REMAINING+=("$stage")
        elif has_word "$passed" "$stage"; then
            PASSED+=("$stage")
        elif [[ -z "${ONLY_STAGES:-}" ]]; then
            REMAINING+=("$stage")
        elif has_word "$failed" "$stage"; then
            STILL_FAILED+=("$stage")
        fi
    done
}

# inherit_runs FILE KEPT: prints the earlier runs that still count: those of the stages in the list KEPT, and every violation
# that was found on the present code.
inherit_runs() {
    local run stage is_same_code=false
    [[ -z "$(current_result "$PART")" ]] || is_same_code=true
    while read -r run; do
        stage="${run#*\"stage\":\"}"
        if has_word "$2" "${stage%%\"*}"; then
            say "$run"
        elif "$RESUMES" && [[ "$run" == *'"caught":1'* ]]; then
            # The stage of the mutants resumes by itself.
            say "$run"
        elif "$is_same_code" && [[ "$run" =~ \"violations\":[1-9]|\"caught\":0 ]]; then
            [[ "$run" == '{"superseded"'* ]] || run="{\"superseded\":true,${run#\{}"
            say "$run"
        fi
    done <"${1}l"
}

# inherit_attempts FILE KEPT: prints the attempts that did not pass on the present code, or in which a kept stage failed.
inherit_attempts() {
    local attempt stage failed result attempts=() kept=''
    result="$(current_result "$PART")"
    IFS=, read -ra attempts <<<"$(json_text earlier "$1")"
    if [[ "$result" == failed || "$result" == unfinished ]]; then
        failed="$(json_text failed_steps "$1")"
        attempts+=("$result on $(json_text date "$1")${failed:+ ($failed)}")
    fi
    for attempt in "${attempts[@]}"; do
        failed=''
        for stage in $2; do
            ! has_word "${attempt//[()]/ }" "$stage" || failed="$stage"
        done
        [[ -z "$result$failed" ]] || kept+="${kept:+, }${attempt# }"
    done
    say "$kept"
}

# inherit_commits FILE STAGE...: prints STAGE@COMMIT for those of the stages that ran on other code than the present.
inherit_commits() {
    local stage older
    older="$(json_text older_steps "$1" | tr ' ' '\n')"
    for stage in "${@:2}"; do
        # The stage of the mutants resumes by itself, and so can have several commits.
        grep "^$stage@" <<<"$older" && [[ "$stage" != mutants ]] && continue
        [[ -n "$(current_result "$PART")" ]] || say "$stage@$(json_text commit "$1")"
    done | paste -sd ' '
}

# inherit FILE: takes over what still stands of the last result.
inherit() {
    local file="$1" kept=("${PASSED[@]}" "${STILL_FAILED[@]}")
    EARLIER='' EARLIER_SECONDS=0 OLDER='' REMARKS=''
    : >"$LOGS/inherited"
    [[ -f "$file" ]] || return 0
    inherit_runs "$file" "${kept[*]}" >"$LOGS/inherited"
    EARLIER="$(inherit_attempts "$file" "${kept[*]}")"
    "$RESUMES" || return 0
    note "resuming; these stages keep their results: ${kept[*]:-none}"
    # A fresh seed could avoid the failure.
    TEST_SEED="${TEST_SEED:-$(json_text seed "$file")}"
    ! grep -q '"caught":1' "$LOGS/inherited" || kept+=(mutants)
    ((${#kept[@]} > 0)) || return 0
    OLDER="$(inherit_commits "$file" "${kept[@]}")"
    EARLIER_SECONDS="$(sed 's/.*"seconds":\([0-9]*\).*/\1/' "$file")"
    REMARKS="$({ grep -oE ',"(scope|shared_cpus|predates|includes_unjudged)":("[^"]*"|true)' "$file" || true; } | tr -d '\n')"
    json_text not_run "$file" | sed '/^$/d;s/; /\n/g' >"$TEST_SKIPS"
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
    local stage model result=passed passed=("${PASSED[@]}") failed=("${STILL_FAILED[@]}" "${FAILED_STAGES[@]}")
    local file="$PENDING_RESULTS/$PART.json"
    [[ ! -s "$TEST_SKIPS" ]] || result=incomplete
    for stage in "${REMAINING[@]}"; do
        [[ "${RESULTS[$stage]:-}" != passed ]] || passed+=("$stage")
    done
    ((${#passed[@]} == STAGE_COUNT)) || result=unfinished
    ((${#failed[@]} == 0)) || result=failed
    model="$(sed -n 's/^model name[[:space:]]*: //p;T;q' /proc/cpuinfo | json_line)"
    collect_runs >"$file.new"
    mv "$file.new" "${file}l"
    {
        printf '{"part":"%s","commit":"%s","code":"%s","seed":"%s",' "$PART" "$COMMIT" "$CODE" "$TEST_SEED"
        printf '"date":"%s","seconds":%d,"result":"%s",' "$(date +%F)" "$((EARLIER_SECONDS + SECONDS))" "$result"
        printf '"passed_steps":"%s","failed_steps":"%s","earlier":"%s",' "${passed[*]}" "${failed[*]}" "$EARLIER"
        printf '"older_steps":"%s","not_run":"%s",' "$OLDER" "$(sort -u "$TEST_SKIPS" | json_line)"
        printf '"machine":"%s cores (%s), Linux %s"%s}\n' "$CORES" "$model" "$(uname -r)" "$REMARKS"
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

# run_part PART JOBS STAGE...: runs the stages that choose_stages selects. FAILED_STAGES lists those that failed.
run_part() {
    local jobs="$2" file TEST_SEED="${TEST_SEED:-}"
    PART="$1" STAGE_COUNT=$(($# - 2)) SECONDS=0
    note "==== $PART"
    mkdir -p "$PENDING_RESULTS"
    exec 4>"$PENDING_RESULTS/$PART.lock"
    flock --wait 2 4 || die "the part $PART is already running"
    COMMIT="$(tested_commit)"
    CODE="$(code_hash)"
    begin_run "$CARGO_TARGET_DIR/logs/proof/$PART/$(date +%F-%H%M%S)"
    file="$(result_file "$PART")"
    choose_stages "$file" "${@:3}"
    inherit "$file"
    use_seed "${TEST_SEED:-$((SRANDOM % 1000000000))}"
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
    write_ages >"$ROOT/tests/proof/ages.txt"
}

# Prints the present commit and date, and then each tested commit with its age. The page cannot ask git itself: the gate
# compares it with tests/proof, and a clone may lack the history.
write_ages() {
    local file commit
    say "$(git rev-parse --short=10 HEAD) $(date +%F)"
    for file in "$ROOT"/tests/proof/*.json; do
        json_text commit "$file"
        json_text older_steps "$file" | tr ' ' '\n' | sed -n 's/.*@//p'
    done | sort -u | while read -r commit; do
        commit_age "$commit" | sed "s/^/$commit /"
    done
}
