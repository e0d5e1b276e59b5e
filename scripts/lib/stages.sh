# shellcheck shell=bash
# Runs the stages of scripts/test and scripts/proof, and reports their results and times. Sourced after common.sh.
#
# A stage NAME is the function stage_NAME, with dashes as underscores. It runs in a process group of its own, after the stages that
# NEEDS[NAME] lists. A failed stage stops only the stages that need it, so that one run shows all failures. Nothing is retried.
# A stage NAME:ARGUMENT passes the argument to that function, and may have needs of its own.

declare -A NEEDS=() RESULTS=() RUNNING=()
FAILED_STAGES=()
# How many lines of a failed stage's log to print, unless the log was already streamed.
FAILURE_LINES=300
# The lines in which test runners count their tests.
COUNTS='^ *(Summary \[|test result: .* [1-9][0-9]* passed|[0-9]+ (passed|run)\b|simulation: |passed in [0-9]+ s: )'

# Hooks, which the long tier replaces. The first runs in the stage's own process.
before_stage() { :; }
during_stages() { :; }
after_stage() { :; }

# has_word LIST WORD
has_word() {
    [[ " $1 " == *" $2 "* ]]
}

# begin_run DIRECTORY [SKIPS]: keeps the logs of the stages in DIRECTORY. Skipped tests are listed in a new file, or are
# added to SKIPS, the list of an enclosing run.
begin_run() {
    LOGS="$1"
    rm -rf -- "$LOGS"
    mkdir -p "$LOGS"
    export TEST_SKIPS="${2:-$LOGS/skipped}"
    touch "$TEST_SKIPS"
    RESULTS=()
    FAILED_STAGES=()
    PLAN=()
    trap 'stop_stages; exit 130' INT TERM HUP
}

stop_stages() {
    local pid
    for pid in "${!RUNNING[@]}"; do
        kill -TERM -- "-$pid" 2>/dev/null || true
    done
    wait
}

# plan STAGE...: adds the stages to PLAN, each once and after the stages that it needs.
plan() {
    local stage needed
    for stage in "$@"; do
        read -ra needed <<<"${NEEDS[$stage]:-${NEEDS[${stage%%:*}]:-}}"
        plan "${needed[@]}"
        has_word "${PLAN[*]}" "$stage" || PLAN+=("$stage")
    done
}

# Prints `ready`, `waiting` or `blocked`, by the results of the stages that this one needs.
readiness() {
    local needed state=ready
    for needed in ${NEEDS[$1]:-${NEEDS[${1%%:*}]:-}}; do
        case "${RESULTS[$needed]:-}" in
            passed) ;;
            '' | running) [[ "$state" == blocked ]] || state=waiting ;;
            *) state=blocked ;;
        esac
    done
    say "$state"
}

# run_stages JOBS: runs PLAN in its order, at most JOBS stages at a time. With one job their output is shown as it comes.
run_stages() {
    local jobs="$1" stage
    while true; do
        for stage in "${PLAN[@]}"; do
            [[ -z "${RESULTS[$stage]:-}" ]] || continue
            case "$(readiness "$stage")" in
                blocked) RESULTS[$stage]='not run' ;;
                ready) if ((${#RUNNING[@]} < jobs)); then start_stage "$stage" "$jobs"; fi ;;
            esac
        done
        ((${#RUNNING[@]} > 0)) || return 0
        finish_stage "$jobs"
        after_stage
    done
}

start_stage() {
    local stage="$1" jobs="$2"
    note "== $stage"
    RESULTS[$stage]=running
    # Job control gives the stage its process group, by which an interrupt reaches every process that the stage started.
    set -m
    if ((jobs == 1)); then
        # tee outlives an interrupted stage, which would otherwise die of SIGPIPE before it has cleaned up.
        (timed_stage "$stage" 2>&1 | (trap '' TERM && tee "$LOGS/$stage.log")) </dev/null 6>&- &
    else
        timed_stage "$stage" </dev/null 6>&- >"$LOGS/$stage.log" 2>&1 &
    fi
    RUNNING[$!]="$stage"
    set +m
}

timed_stage() {
    local TIMEFORMAT='%0R %0U %0S'
    set +e +m
    { time run_stage "$1" 2>&1; } 2>"$LOGS/$1.time"
}

# The subshell is no part of a condition: in one, bash would carry on after a failed command of the stage.
run_stage() {
    (
        set -e
        IFS=: read -r name argument <<<"$1"
        before_stage "$1"
        "stage_${name//-/_}" ${argument:+"$argument"}
    )
    say "$?" >"$LOGS/$1.status"
}

# Waits until a running stage has ended, and reports it.
finish_stage() {
    local jobs="$1" pid stage=
    while [[ -z "$stage" ]]; do
        sleep 0.2
        during_stages
        for pid in "${!RUNNING[@]}"; do
            kill -0 "$pid" 2>/dev/null && continue
            stage="${RUNNING[$pid]}"
            unset "RUNNING[$pid]"
            break
        done
    done
    if [[ "$(cat "$LOGS/$stage.status" 2>/dev/null)" == 0 ]]; then
        RESULTS[$stage]=passed
        note "== $stage passed"
        ((jobs == 1)) || grep -E "$COUNTS" "$LOGS/$stage.log" >&2 || true
    else
        RESULTS[$stage]=FAILED
        FAILED_STAGES+=("$stage")
        ((jobs == 1)) || sed -E '/^ *(PASS|passed|Compiling) /d' "$LOGS/$stage.log" | tail -n "$FAILURE_LINES" >&2
        note "== $stage FAILED; its log is $LOGS/$stage.log"
    fi
}

minutes() {
    printf '%d.%d' "$(($1 / 60))" "$(($1 % 60 / 6))"
}

report_stages() {
    local stage real user system
    printf '\n%-24s %-8s %8s %12s\n' stage result minutes 'CPU minutes'
    for stage in "${PLAN[@]}"; do
        real=0 user=0 system=0
        [[ ! -s "$LOGS/$stage.time" ]] || read -r real user system < <(tail -n 1 "$LOGS/$stage.time")
        printf '%-24s %-8s %8s %12s\n' "$stage" "${RESULTS[$stage]}" "$(minutes "$real")" "$(minutes $((user + system)))"
    done
} >&2

report_skips() {
    [[ -s "$TEST_SKIPS" ]] || return 0
    note
    note "Not run on this machine:"
    sort -u "$TEST_SKIPS" | sed 's/^/  /' >&2
}
