# shellcheck shell=bash
# Lets a build with a compiler wrapper of its own reuse the gate's third-party crates, which no wrapper affects.

# copy_dependencies FROM TO: copies the compiled third-party crates of a build, such as target/debug, unless TO exists.
copy_dependencies() {
    local from="$1" to="$2"
    [[ -d "$from/build" && ! -d "$to" ]] || return 0
    mkdir -p "$to.partial"
    (
        cd "$from" || exit
        find build -mindepth 1 -maxdepth 1 ! -name 'kv*' -exec cp -a --parents -t "$to.partial" {} +
    )
    mv "$to.partial" "$to"
}
