# shellcheck shell=bash
# Decides which lints of other languages the gate runs: those whose inputs differ from the target branch. They do not depend
# on the node, so nothing else can change their result. Sourced after tools.sh.
#
# TEST_BASE names the target branch, or is `none` to run all. The default is origin's default branch, or else the upstream one.

# The scripts that run the lints or pin their tools, and the workflow that chooses the toolchains.
COMMON_LINT_INPUTS=(scripts/lib/{cache,common,languages,lint-selection,lints,python,registries,tools}.sh .github/workflows/script.yaml)

# lint_inputs LINT: prints the pathspecs of its sources, schemas, settings and lock files, one on a line.
lint_inputs() {
    local programs=(tests/redis/applications tests/etcd/clients) inputs
    case "$1" in
        Python) inputs=('*.py' '*.pyi' '*ruff.toml' tests/compat/{pyproject.toml,requirements.txt} ':!kv-client/python') ;;
        JavaScript) inputs=(kv-node/web "${programs[@]}" ':!*.'{rs,py,rb,go,mod,sum,java,xml}) ;;
        Go) inputs=("${programs[@]/%//*.go}" "${programs[@]/%//*/go.*}") ;;
        Java) inputs=("${programs[@]/%//*.java}" "${programs[@]/%//*/pom.xml}" scripts/lib/build-java) ;;
        # Cargo.lock pins the headers of RocksDB and cxx.
        C++) inputs=(kv-raft/env Cargo.lock) ;;
        'the go client') inputs=(tests/bench/etcd-load) ;;&
        'the '*' client')
            local language="${1#the }"
            inputs+=({kv-client,scripts/clients}/"${language% client}" kv-proto/proto LICENSE)
            ;;
        *) die "the lint of $1 has no list of inputs" ;;
    esac
    printf '%s\n' "${COMMON_LINT_INPUTS[@]}" "${inputs[@]}"
}

# Prints the commit to compare with, or nothing if all lints must run.
lint_base() {
    local branch base branches=(origin/HEAD '@{upstream}')
    [[ "${TEST_TIER:-}" != long && "${TEST_BASE:-}" != none ]] || return 0
    if [[ -n "${TEST_BASE:-}" ]]; then
        git -C "$ROOT" rev-parse --quiet --verify --end-of-options "$TEST_BASE^{commit}" >/dev/null ||
            die "TEST_BASE must name a branch or commit of this clone, or be 'none', not '$TEST_BASE'"
        branches=("$TEST_BASE")
    fi
    for branch in "${branches[@]}"; do
        base="$(git -C "$ROOT" merge-base HEAD "$branch" 2>/dev/null)" || continue
        # In a clean checkout of the target branch itself, nothing tells which change is being tested.
        if differs_from "$base" .; then say "$base"; fi
        return
    done
}

# differs_from COMMIT PATHSPEC...: uncommitted and untracked files count.
differs_from() {
    ! git -C "$ROOT" diff --quiet "$1" -- "${@:2}" || [[ -n "$(git -C "$ROOT" ls-files --others --exclude-standard -- "${@:2}")" ]]
}

# is_lint_due LINT
is_lint_due() {
    local base inputs
    base="$(lint_base)" && inputs="$(lint_inputs "$1")" || exit
    mapfile -t inputs <<<"$inputs"
    [[ -z "$base" ]] || differs_from "$base" "${inputs[@]}"
}

# select_lint LINT: like is_lint_due, and says so if the lint is left out.
select_lint() {
    is_lint_due "$1" && return
    announce "left to the long tier: the lint of $1, whose inputs are the same as in $(lint_base | cut -c 1-10)"
    return 1
}
