# shellcheck shell=bash
# Resumes the stages of scripts/release after a failure or an interruption, and sums their times over all attempts. Sourced
# after stages.sh, whose hooks it replaces. The stages must run one at a time.
#
# The directory STATE holds:
#
#   inputs                 what the stages depend on; other inputs discard the whole directory
#   passed/STAGE           exists if the stage passed and skipped nothing
#   times/STAGE.ATTEMPT    the wall, user and system seconds of one attempt
#   work/STAGE             the stage's WORK, which is empty when the stage starts

# The time of a stage that is cut off is known to within this interval.
SAMPLE_INTERVAL_SECONDS=2
TICKS_PER_SECOND="$(getconf CLK_TCK)"

# resume STATE INPUTS: marks the stages of PLAN as passed that an earlier attempt with the same inputs finished.
resume() {
    local stage reused=()
    STATE="$1" ATTEMPT="$(date +%s%N)" STAGE_START=$SECONDS NEXT_SAMPLE=0 SKIPS_BEFORE=0
    if [[ "$(cat "$STATE/inputs" 2>/dev/null)" != "$2" ]]; then
        # The inputs go first, so that no later run trusts a directory that is half deleted.
        rm -rf -- "$STATE/inputs" "$STATE"
        mkdir -p "$STATE"/{passed,times,work}
        say "$2" >"$STATE/inputs"
    fi
    for stage in "${PLAN[@]}"; do
        if [[ -e "$STATE/passed/$stage" && "$(readiness "$stage")" == ready ]]; then
            RESULTS+=(["$stage"]=passed)
            reused+=("$stage")
        else
            rm -f -- "$STATE/passed/$stage"
        fi
    done
    ((${#reused[@]} == 0)) || note "resuming; passed already: ${reused[*]}"
}

# work_directory STAGE: without a colon, which would split a search path.
work_directory() {
    say "$STATE/work/${1/:/-}"
}

before_stage() {
    local stage_pid=$BASHPID
    end_with_script "$stage_pid" >/dev/null 2>&1 &
    disown
    WORK="$(work_directory "$1")"
    rm -rf -- "$WORK"
    mkdir "$WORK"
}

# end_with_script PID: stops the stage's process group if the script is killed, because the next attempt would write the
# same files. A process that has ended has no `exe`, even before its parent has waited for it.
end_with_script() {
    while [[ -e "/proc/$$/exe" ]]; do
        [[ -e "/proc/$1/exe" ]] || return 0
        sleep 0.5
    done
    kill -TERM 0
}

during_stages() {
    local group
    ((SECONDS >= NEXT_SAMPLE)) || return 0
    NEXT_SAMPLE=$((SECONDS + SAMPLE_INTERVAL_SECONDS))
    for group in "${!RUNNING[@]}"; do
        record_time "${RUNNING[$group]}" "$((SECONDS - STAGE_START)) $(cpu_seconds "$group")"
    done
}

after_stage() {
    local stage skips
    skips="$(wc -l <"$TEST_SKIPS")"
    for stage in "${PLAN[@]}"; do
        [[ -s "$LOGS/$stage.time" ]] || continue
        record_time "$stage" "$(tail -n 1 "$LOGS/$stage.time")"
        rm "$LOGS/$stage.time"
        if [[ "${RESULTS[$stage]}" == passed ]] && ((skips == SKIPS_BEFORE)); then touch "$STATE/passed/$stage"; fi
    done
    STAGE_START=$SECONDS SKIPS_BEFORE=$skips
}

# cpu_seconds GROUP: the user and system seconds of a process group, with those of its children that have ended.
cpu_seconds() {
    { cat /proc/[0-9]*/stat 2>/dev/null || true; } | awk -v group="$1" -v ticks="$TICKS_PER_SECOND" '
        { sub(/.*\) /, "") }
        $3 == group { user += $12 + $14; kernel += $13 + $15 }
        END { printf "%d %d", user / ticks, kernel / ticks }'
}

# record_time STAGE TIMES
record_time() {
    say "$2" >"$STATE/time.new"
    mv "$STATE/time.new" "$STATE/times/$1.$ATTEMPT"
}

# sum_times FILE...
sum_times() {
    { cat "$@" 2>/dev/null || true; } | awk '{ real += $1; user += $2; kernel += $3 } END { print real + 0, user + 0, kernel + 0 }'
}

# Prints the table of the stages, with the times of all attempts and their total.
report_attempts() {
    local stage real user system
    for stage in "${PLAN[@]}"; do
        sum_times "$STATE/times/$stage".* >"$LOGS/$stage.time"
    done
    report_stages
    read -r real user system < <(sum_times "$STATE"/times/*)
    printf '%-33s %8s %12s\n' 'total of all attempts' "$(minutes "$real")" "$(minutes $((user + system)))" >&2
}
