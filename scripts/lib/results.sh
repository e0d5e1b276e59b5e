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

# previous FIELD: of the part's last result before this attempt.
previous() {
    json_text "$1" "$LOGS/previous.json"
}

# Decides from the previous result which of the STAGES run now (REMAINING). Without ONLY_STAGES, a part that did not pass
# resumes, and any other starts again.
choose_stages() {
    local stage passed=''
    RESUMES=false REMAINING=()
    if [[ -z "${RESTART:-}" && (-n "${ONLY_STAGES:-}" || "$(previous result)" =~ failed|unfinished) ]]; then
        RESUMES=true passed="$(previous passed_steps)"
    fi
    for stage in "${STAGES[@]}"; do
        if [[ -n "${ONLY_STAGES:-}" ]]; then
            ! has_word "$ONLY_STAGES" "$stage" || REMAINING+=("$stage")
        else
            has_word "$passed" "$stage" || REMAINING+=("$stage")
        fi
    done
}

# Sorts the stages of the previous result into lists:
#
#   UNTOUCHED    are not run in this attempt, and keep their result and their runs
#   UNRESOLVED   failed, and are to run again, but have not ended yet
#   OUTDATED     ran on other code than the present
sort_previous_stages() {
    local stage passed failed older code
    passed="$(previous passed_steps)" failed="$(previous failed_steps)" older="$(previous older_steps)" code="$(previous code)"
    UNTOUCHED='' UNRESOLVED='' OUTDATED=''
    for stage in "${STAGES[@]}"; do
        if ! has_word "${REMAINING[*]}" "$stage"; then
            ! has_word "$passed $failed" "$stage" || UNTOUCHED+=" $stage"
        elif has_word "$failed" "$stage" && [[ ! "${RESULTS[$stage]:-}" =~ passed|FAILED ]]; then
            UNRESOLVED+=" $stage"
        fi
    done
    # Also the stages that these need, such as a build.
    for stage in "${STAGES[@]}" $failed; do
        [[ "$code" == "$CODE" && " $older" != *" $stage@"* ]] || OUTDATED+=" $stage"
    done
}

# failure_stands STAGE: a failure stays on record until its stage has ended on other code.
failure_stands() {
    has_word "$UNTOUCHED $UNRESOLVED" "$1" || ! has_word "$OUTDATED" "$1"
}

# Prints the previous runs that still count.
inherited_runs() {
    local run stage name
    while read -r run; do
        stage="${run#*\"stage\":\"}" stage="${stage%%\"*}"
        if has_word "$UNTOUCHED" "$stage"; then
            say "$run"
        elif [[ "$run" == *'"caught":1'* ]]; then
            # The stage of the mutants resumes by itself, unless it is named.
            name="${run#*\"name\":\"}"
            if "$RESUMES" && [[ -z "${ONLY_STAGES:-}" && -f "$ROOT/tests/mutants/${name%%\"*}.patch" ]]; then say "$run"; fi
        elif [[ "$run" =~ \"violations\":[1-9]|\"caught\":0 ]] && failure_stands "$stage"; then
            [[ "$run" == '{"superseded"'* ]] || run="{\"superseded\":true,${run#\{}"
            say "$run"
        fi
    done <"$LOGS/previous.jsonl"
}

# Prints the earlier attempts that were interrupted on the present code, or whose failures stand.
earlier_attempts() {
    local attempt stage stages attempts=() repeated=() kept=''
    IFS=, read -ra attempts <<<"$(previous earlier)"
    for stage in $(previous failed_steps); do
        has_word "$UNTOUCHED $UNRESOLVED" "$stage" || repeated+=("$stage")
    done
    ((${#repeated[@]} == 0)) || attempts+=("failed on $(previous date) (${repeated[*]})")
    [[ "$(previous result)" != unfinished ]] || attempts+=("unfinished on $(previous date)")
    for attempt in "${attempts[@]# }"; do
        if [[ "$attempt" =~ ^(.*)\((.*)\)$ ]]; then
            attempt="${BASH_REMATCH[1]}" stages=''
            for stage in ${BASH_REMATCH[2]}; do
                ! failure_stands "$stage" || stages+=" $stage"
            done
            [[ -z "$stages" ]] || kept+=", $attempt(${stages# })"
        elif [[ "$(previous code)" == "$CODE" ]]; then
            kept+=", $attempt"
        fi
    done
    say "${kept#, }"
}

# Prints STAGE@COMMIT for the results that come from other code than the present.
older_commits() {
    local stage
    for stage in $UNTOUCHED $UNRESOLVED; do
        previous older_steps | tr ' ' '\n' | grep "^$stage@" || ! has_word "$OUTDATED" "$stage" || say "$stage@$(previous commit)"
    done
    # The catches of mutants can come from several attempts.
    if grep -q '"caught":1' "$LOGS/inherited"; then
        previous older_steps | tr ' ' '\n' | grep '^mutants@' || true
        [[ "$(previous code)" == "$CODE" ]] || say "mutants@$(previous commit)"
    fi
}

# Takes over the previous result's seed, time, skipped checks and remarks, if this attempt continues it.
continue_previous() {
    EARLIER_SECONDS=0 REMARKS=''
    "$RESUMES" || return 0
    note "resuming; these stages keep their results:${UNTOUCHED:- none}"
    # A fresh seed could avoid the failure.
    TEST_SEED="${TEST_SEED:-$(previous seed)}"
    [[ -n "$UNTOUCHED" ]] || grep -q '"caught":1' "$LOGS/inherited" || return 0
    EARLIER_SECONDS="$(sed 's/.*"seconds":\([0-9]*\).*/\1/' "$LOGS/previous.json")"
    REMARKS="$({ grep -oE ',"(scope|shared_cpus|predates|includes_unjudged)":("[^"]*"|true)' "$LOGS/previous.json" || true; } | tr -d '\n')"
    previous not_run | sed '/^$/d;s/; /\n/g' >"$TEST_SKIPS"
}

# Updates what stands of the previous result. The stage of the mutants reads the file.
inherit() {
    sort_previous_stages
    inherited_runs >"$LOGS/inherited.new"
    mv "$LOGS/inherited.new" "$LOGS/inherited"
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
    local stage model result=passed passed=() failed=("${FAILED_STAGES[@]}") file="$PENDING_RESULTS/$PART.json"
    inherit
    [[ ! -s "$TEST_SKIPS" ]] || result=incomplete
    for stage in $UNTOUCHED $UNRESOLVED; do
        if has_word "$(previous failed_steps)" "$stage"; then failed+=("$stage"); else passed+=("$stage"); fi
    done
    for stage in "${REMAINING[@]}"; do
        [[ "${RESULTS[$stage]:-}" != passed ]] || passed+=("$stage")
    done
    ((${#passed[@]} == ${#STAGES[@]})) || result=unfinished
    ((${#failed[@]} == 0)) || result=failed
    model="$(sed -n 's/^model name[[:space:]]*: //p;T;q' /proc/cpuinfo | json_line)"
    collect_runs >"$file.new"
    mv "$file.new" "${file}l"
    {
        printf '{"part":"%s","commit":"%s","code":"%s","seed":"%s",' "$PART" "$COMMIT" "$CODE" "$TEST_SEED"
        printf '"date":"%s","seconds":%d,"result":"%s",' "$(date +%F)" "$((EARLIER_SECONDS + SECONDS))" "$result"
        printf '"passed_steps":"%s","failed_steps":"%s","earlier":"%s",' "${passed[*]}" "${failed[*]}" "$(earlier_attempts)"
        printf '"older_steps":"%s","not_run":"%s",' "$(older_commits | sort -u | paste -sd ' ')" "$(sort -u "$TEST_SKIPS" | json_line)"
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
    PART="$1" STAGES=("${@:3}") SECONDS=0
    note "==== $PART"
    mkdir -p "$PENDING_RESULTS"
    exec 4>"$PENDING_RESULTS/$PART.lock"
    flock --wait 2 4 || die "the part $PART is already running"
    COMMIT="$(tested_commit)"
    CODE="$(code_hash)"
    begin_run "$CARGO_TARGET_DIR/logs/proof/$PART/$(date +%F-%H%M%S)"
    file="$(result_file "$PART")"
    touch "$LOGS/previous.json"{,l}
    if [[ -f "$file" ]]; then cp "$file" "$LOGS/previous.json" && cp "${file}l" "$LOGS/previous.jsonl"; fi
    choose_stages
    inherit
    continue_previous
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
