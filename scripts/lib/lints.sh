# shellcheck shell=bash
# The lints of languages other than Rust. Sourced after suites.sh.

# They check JavaScript and the console's style sheet.
NPM_TOOLS=(typescript@7.1.2 @biomejs/biome@2.6.13)
NPM_TOOLS_DIRECTORY="$TOOLS/npm-$(cache_key <<<"${NPM_TOOLS[*]}")"

# The lint of C++ needs the headers that the build generates.
NEEDS+=([lints]='tools build')

# Lints and type-checks all that is neither Rust, C++ nor a client library.
stage_scripts() {
    local scripts
    mapfile -t scripts < <(git grep --untracked -l -E '^(#!.*[/ ](ba)?sh$|# shellcheck shell=)' -- . ':!*.md' ':!*.rs' ':!*.py')
    if have shellcheck "the lint of shell scripts"; then shellcheck -x "${scripts[@]}"; fi
    if have ruby "the lint of Ruby"; then lint_ruby; fi
    lint_if_changed Python lint_python "the Python packages" install_python
    lint_if_changed JavaScript lint_javascript "the npm packages" install_javascript_lint
    lint_if_changed Go lint_go "the Go modules" install_application_modules
    lint_if_changed Java lint_java "the Java libraries" install_application_jars
}

# The long tier's stage. The stage `drivers` lints the clients.
stage_lints() {
    # The product as packages have it. The gate's clippy checks the whole workspace, and so has failpoints.
    RUSTFLAGS='' cargo clippy --locked --target-dir "$CARGO_TARGET_DIR/product" -p kv-node -p kvctl -- -D warnings
    stage_scripts
    lint_cpp_if_changed
}

# lint_if_changed LINT FUNCTION NAME INSTALLER
lint_if_changed() {
    if select_lint "$1" && have_installed "the lint of $1" "$3" "$4"; then "$2"; fi
}

lint_cpp_if_changed() {
    if select_lint C++ && have clang-tidy-22 "the lint of C++"; then lint_cpp; fi
}

# Installs the tools of the lints that stage_scripts will run.
install_lint_tools() {
    command -v shellcheck >/dev/null || required_in_ci unpack shellcheck
    if is_lint_due JavaScript; then required_in_ci install_javascript_lint; fi
    if is_lint_due Go; then required_in_ci install_application_modules; fi
    if is_lint_due Java; then required_in_ci install_application_jars; fi
}

install_javascript_lint() {
    install_redis_npm && install_etcd_npm &&
        install_once "$NPM_TOOLS_DIRECTORY" "the npm packages ${NPM_TOOLS[*]}" "$NPM_REMEDY" install_npm_tools
}

install_npm_tools() {
    run_npm install --prefix "$1" "${NPM_TOOLS[@]}"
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
    local PATH="$NPM_TOOLS_DIRECTORY/node_modules/.bin:$PATH"
    (cd kv-node/web && tsc && biome ci --error-on-warnings .)
    lint_node_programs "$APPLICATIONS" "$NPM_PACKAGES"
    lint_node_programs "$ETCD_CLIENTS" "$ETCD_NPM_PACKAGES"
}

# lint_node_programs SOURCE PACKAGES
lint_node_programs() {
    local copy="$CARGO_TARGET_DIR/javascript/${1##*/}"
    # tsc looks for packages beside the files, so it gets copies beside a link to the packages.
    rm -rf -- "$copy"
    link_to "$2/node_modules" "$copy/node_modules"
    cp "$1"/{*.js,package.json,tsconfig.json} "$copy"
    (cd "$1" && tsc -p "$copy" && biome ci --error-on-warnings .)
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
    for flags in "$CARGO_TARGET_DIR"/debug/build/kv-env/*/out/compile_flags.txt; do
        if [[ -z "$newest" || "$flags" -nt "$newest" ]]; then newest="$flags"; fi
    done
    clang-tidy-22 --quiet -p "${newest%/*}" kv-raft/env/src/*.cc
}
