# shellcheck shell=bash
# Installs the dependencies of tests into a cache that all checkouts share, and reports failed installations. Sourced after
# common.sh.
#
# A directory's name contains its version or a hash of its lock file, so a complete directory never changes.

# shellcheck disable=SC2034 # used by the files that source this one
TOOLS="$CACHE/tools"
# The exit code of a failed installation, which tells it from a failed build or check (EX_UNAVAILABLE).
INSTALL_FAILED=69
# Ends an installer that hangs in spite of its own, shorter timeouts.
INSTALL_SECONDS="${TEST_INSTALL_SECONDS:-600}"
# How many lines of a failed installer's output to print.
CAUSE_LINES=12

# cache_key [FILE...]: a short hash of the files, or of the standard input. A missing file counts as empty.
cache_key() {
    { cat "$@" 2>/dev/null || true; } | sha256sum | cut -c 1-12
}

# announce TEXT: like `note`, and also reaches the terminal from a stage whose output goes only to its log.
announce() {
    note "$1"
    if [[ -n "${TEST_SKIPS:-}" && -f /dev/stderr ]]; then say "$1" >>"$TEST_SKIPS.announced"; fi
}

ANNOUNCED_LINES=0
# Prints the new announcements of the stages. The script that runs the stages calls it.
show_announcements() {
    local lines
    [[ -s "$TEST_SKIPS.announced" ]] || { ANNOUNCED_LINES=0 && return; }
    mapfile -t -s "$ANNOUNCED_LINES" lines <"$TEST_SKIPS.announced"
    ANNOUNCED_LINES=$((ANNOUNCED_LINES + ${#lines[@]}))
    ((${#lines[@]} == 0)) || printf '%s\n' "${lines[@]}" >&2
}

# From here on, this run of stages repeats no installation that has failed.
remember_failed_installs() {
    : >"$TEST_SKIPS.failed-installs"
}

has_failed_before() {
    [[ -n "${TEST_SKIPS:-}" ]] && grep -qsxF -- "$1" "$TEST_SKIPS.failed-installs"
}

# report_failed_install NAME REMEDY OUTPUT
report_failed_install() {
    announce "CANNOT INSTALL $1:"$'\n'"$(tail -n "$CAUSE_LINES" <<<"$3" | sed 's/^/    /')"$'\n'"  $2"
    if [[ -n "${TEST_SKIPS:-}" && -f "$TEST_SKIPS.failed-installs" ]]; then say "$1" >>"$TEST_SKIPS.failed-installs"; fi
    return "$INSTALL_FAILED"
}

# installing NAME REMEDY COMMAND...: runs an installer. If it fails, reports the end of its output and the remedy.
installing() {
    local output
    ! has_failed_before "$1" || return "$INSTALL_FAILED"
    output="$("${@:3}" 2>&1 </dev/null)" || report_failed_install "$1" "$2" "$output"
}

# limited PROGRAM [ARGUMENT...]: runs it for at most INSTALL_SECONDS.
limited() {
    local status=0
    command -v "$1" >/dev/null || { note "$1 is not installed" && return 1; }
    timeout --foreground --kill-after 5 "$INSTALL_SECONDS" "$@" || status=$?
    ((status != 124)) || note "${1##*/} did not finish in $INSTALL_SECONDS s (TEST_INSTALL_SECONDS sets this limit)"
    return "$status"
}

# A Python environment breaks when its interpreter is replaced.
is_installed() {
    [[ -f "$1/installed" ]] && { [[ ! -f "$1/pyvenv.cfg" ]] || "$1/bin/python" -c 'import pip' 2>/dev/null; }
}

# install_once DIRECTORY NAME REMEDY FUNCTION [ARGUMENT...]: like `installing`, unless DIRECTORY is installed. FUNCTION gets a
# new directory's path as its first argument. DIRECTORY becomes a link to it, so that no other run sees half an installation.
# A rename would not do, because installers write their path into their files.
install_once() (
    local directory="$1" files="$1.files"
    ! is_installed "$directory" || return 0
    ! has_failed_before "$2" || return "$INSTALL_FAILED"
    mkdir -p "${directory%/*}" && exec 4>"$directory.lock" || return
    flock --nonblock 4 || { note "waiting for another run, which is installing $2" && flock 4; } || return
    ! is_installed "$directory" || return 0
    note "installing $2"
    rm -rf -- "$directory" "$files"
    if ! installing "$2" "$3" "$4" "$files" "${@:5}" 4>&-; then
        rm -rf -- "$files"
        return "$INSTALL_FAILED"
    fi
    touch "$files/installed" && ln -s "${files##*/}" "$directory"
)

# link_to TARGET LINK: replaces LINK, which an older build directory may have as a directory.
link_to() {
    [[ "$(readlink "$2")" != "$1" ]] || return 0
    rm -rf -- "$2"
    mkdir -p "${2%/*}"
    ln -s "$1" "$2"
}
