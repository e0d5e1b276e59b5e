# shellcheck shell=bash
# Python with the packages that tests/compat/requirements.txt pins, in an environment of its own beside the build. Sourced,
# never run, after common.sh.

PYTHON="$CARGO_TARGET_DIR/compat/python/bin/python"

# Creates or updates the environment. Fails with a message if Python or the package index is unavailable.
install_python() {
    local folder="$CARGO_TARGET_DIR/compat/python" pinned="$ROOT/tests/compat/requirements.txt"
    # The copy records the installed versions. The import detects a replaced interpreter.
    if cmp --quiet "$pinned" "$folder/requirements.txt" && "$PYTHON" -c 'import grpc' 2>/dev/null; then return; fi
    if ! command -v python3 >/dev/null; then
        note "python3 is not installed"
        return 1
    fi
    note "installing Python packages"
    if ! python3 -m venv --clear "$folder" >&2 ||
        ! "$PYTHON" -m pip install --quiet --disable-pip-version-check --retries 1 --requirement "$pinned" >&2; then
        note "the packages of tests/compat/requirements.txt cannot be installed"
        return 1
    fi
    cp "$pinned" "$folder/requirements.txt"
}
