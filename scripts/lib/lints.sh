# shellcheck shell=bash
# The lints of languages other than Rust. Sourced after suites.sh.

# Lints and type-checks all that is neither Rust nor a client library.
stage_scripts() {
    local scripts
    mapfile -t scripts < <(git grep --untracked -l -E '^(#!.*[/ ](ba)?sh$|# shellcheck shell=)' -- . ':!*.md' ':!*.rs' ':!*.py')
    if have shellcheck "the lint of shell scripts"; then shellcheck -x "${scripts[@]}"; fi
    if have_python "the lint of Python files"; then lint_python; fi
    if have npx "the lint of JavaScript"; then lint_javascript; fi
    if have ruby "the lint of Ruby"; then lint_ruby; fi
    if have go "the lint of Go"; then lint_go; fi
    if have mvn "the lint of Java"; then lint_java; fi
}

# By tests/compat/pyproject.toml. The Python client has its own settings.
lint_python() {
    local files
    mapfile -t files < <(git ls-files --cached --others --exclude-standard '*.py' ':!kv-client/python' ':!tests/compat/releases')
    "$PYTHON" -m ruff check --no-cache "${files[@]}"
    "$PYTHON" -m ruff format --no-cache --check "${files[@]}"
    "$PYTHON" -m mypy --config-file tests/compat/pyproject.toml --cache-dir "$CARGO_TARGET_DIR/compat/mypy" \
        "${files[@]}"
}

lint_javascript() {
    (cd kv-node/web && npm_tools 'tsc && biome ci --error-on-warnings .')
    lint_node_programs "$APPLICATIONS" "$NPM_PACKAGES"
    lint_node_programs "$ETCD_CLIENTS" "$ETCD_NPM_PACKAGES"
}

# lint_node_programs SOURCE PACKAGES
lint_node_programs() {
    install_npm "$1" "$2"
    # tsc looks for packages beside the files, so it gets copies there.
    rm -f "$2"/*.js
    cp "$1"/{*.js,tsconfig.json} "$2"
    (cd "$1" && npm_tools "tsc -p '$2' && biome ci --error-on-warnings .")
}

lint_java() {
    scripts/lib/build-java "$APPLICATIONS/sentinel_java" "$CARGO_TARGET_DIR/sentinel-java"
    scripts/lib/build-java "$ETCD_CLIENTS/java" "$CARGO_TARGET_DIR/etcd-java"
}

# A warning does not change ruby's exit code.
lint_ruby() {
    local output
    output="$(ruby -wc "$APPLICATIONS/with_sidekiq.rb" 2>&1)" || true
    [[ "$output" == "Syntax OK" ]] || die "$output"
}

lint_go() {
    local unformatted module
    unformatted="$("$(go env GOROOT)/bin/gofmt" -s -l "$APPLICATIONS" "$ETCD_CLIENTS")"
    [[ -z "$unformatted" ]] || die "not formatted with gofmt -s: $unformatted"
    for module in {"$APPLICATIONS","$ETCD_CLIENTS"}/*/go.mod; do
        GOWORK=off go -C "${module%/*}" vet -trimpath .
    done
}

# By kv-raft/env/.clang-tidy, with the compiler flags that the crate's build script wrote last.
lint_cpp() {
    local flags newest=
    for flags in "$CARGO_TARGET_DIR"/debug/build/kv-env-*/out/compile_flags.txt; do
        if [[ -z "$newest" || "$flags" -nt "$newest" ]]; then newest="$flags"; fi
    done
    clang-tidy --quiet -p "${newest%/*}" kv-raft/env/src/*.cc
}
