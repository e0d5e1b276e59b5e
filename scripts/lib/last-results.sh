# shellcheck shell=bash
# Reads the last results of the long tier. Sourced by suites.sh.

LONG_PARTS=(cluster storms disks pressure failpoints simulation outside servers mutants fuzz coverage leaks soak)
# shellcheck disable=SC2034
PROOF_PARTS=(check "${LONG_PARTS[@]}")
PENDING_RESULTS="$CARGO_TARGET_DIR/proof"

# Whether `proof_results` can run. It needs no packages.
can_read_results() {
    python3 -S -c 'import sys; sys.exit(sys.version_info < (3, 15))' 2>/dev/null
}

# proof_results COMMAND ARGUMENT...: reads or writes the records of the long tier (docs/testing/results.md).
proof_results() {
    python3 -B -S "$ROOT/scripts/results/proof.py" "$ROOT" "$PENDING_RESULTS" "$@"
}

# Prints the last result of each part of the long tier, with its oldest commit and that commit's age.
report_long_tier() {
    note
    if can_read_results; then
        note "Last results of the long tier (scripts/proof PART), for information:"
        proof_results status "${CODE_FILES[@]}" >&2
    else
        note "Listing the last results of the long tier needs Python 3.15. They are also in docs/results/tests.md."
    fi
}
