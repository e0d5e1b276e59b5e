# shellcheck shell=bash
# A clean clone that is kept from run to run. Sourced after common.sh.

# clean_checkout DIRECTORY: makes it a clone of the current commit, with no other files than its `target`.
#
# Cargo decides by file times what to compile. All files of a fresh clone are new, but here only the changed files are.
clean_checkout() {
    [[ -d "$1/.git" ]] || git init --quiet --initial-branch=main "$1"
    git -C "$1" fetch --quiet --update-shallow "$ROOT" HEAD
    git -C "$1" checkout --quiet --force --detach FETCH_HEAD
    git -C "$1" clean --quiet -ffdx --exclude=/target
}
