# shellcheck shell=bash
# Python environments in the shared cache. PYTHON has the packages that tests/compat/requirements.txt pins. Sourced, never
# run, after common.sh.

# shellcheck source-path=SCRIPTDIR source=cache.sh
source "$ROOT/scripts/lib/cache.sh"

# The oldest supported version. The name of each environment contains it, so that none outlasts an upgrade.
PYTHON_VERSION=3.15
PIP_OPTIONS=(--quiet --disable-pip-version-check --retries 1 --timeout 20)
PIP_REMEDY="Install Python $PYTHON_VERSION or later with its module venv, and check that pip reaches its index."

# venv_of REQUIREMENTS: prints the directory of the environment with the packages of this file.
venv_of() {
    say "$TOOLS/python-$PYTHON_VERSION-$(cache_key "$1")"
}

PYTHON_REQUIREMENTS="$ROOT/tests/compat/requirements.txt"
# shellcheck disable=SC2034 # used by the files that source this one
PYTHON="$(venv_of "$PYTHON_REQUIREMENTS")/bin/python"

# create_venv DIRECTORY INTERPRETER PIP_ARGUMENT...
create_venv() {
    limited "$2" -c "import sys; sys.exit(sys.version_info < (${PYTHON_VERSION/./, }) and 'found Python ' + sys.version)" || return
    limited "$2" -m venv "$1" && limited "$1/bin/python" -m pip install "${PIP_OPTIONS[@]}" "${@:3}"
}

# install_venv REQUIREMENTS
install_venv() {
    install_once "$(venv_of "$1")" "the Python packages of ${1#"$ROOT"/}" "$PIP_REMEDY" create_venv python3 --requirement "$1"
}

install_python() {
    install_venv "$PYTHON_REQUIREMENTS"
}
