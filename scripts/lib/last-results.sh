# shellcheck shell=bash
# Reads the last results of the long tier. Sourced by suites.sh.

PENDING_RESULTS="$CARGO_TARGET_DIR/proof"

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
