# shellcheck shell=bash
# Packs the client libraries for scripts/release. Each pack_LANGUAGE runs in ROOT, builds in WORK and writes to PACKAGES.

# copy_tracked DIRECTORY PATHSPEC...
copy_tracked() {
    mkdir "$1"
    git archive HEAD "${@:2}" | tar --extract --directory "$1"
}

# Prints the name and the directory of each public crate: kv-client, and the project's crates that it needs.
rust_client_crates() {
    cargo tree --locked --package kv-client --edges no-dev --prefix none | grep -F "($PWD/" | sed 's/ (\*)$//' | sort -u |
        while read -r name _ directory; do
            directory="${directory#"($PWD/"}"
            say "$name ${directory%)}"
        done
}

# A workspace of the public crates. A .crate file would look for them on crates.io, where their names do not belong to
# this project.
pack_rust() {
    local name="kv-client-rust-${VERSION%+*}" crates crate files=(Cargo.toml LICENSE) members=
    crates="$(rust_client_crates)"
    while read -r _ crate; do
        members+="\"$crate\", "
        mapfile -t -O "${#files[@]}" files < <(git ls-files "$crate"/{Cargo.toml,README.md,build.rs,proto,src})
    done <<<"$crates"
    copy_tracked "$WORK/$name" "${files[@]}"
    sed -i "/^members = \[/,/^]/c members = [${members%, }]" "$WORK/$name/Cargo.toml"
    find "$WORK/$name" -name Cargo.toml -exec sed -i '/^\[dev-dependencies]/,/^$/d; /^# The profiles/,$d' {} +
    archive "$name"
}

pack_python() {
    install_python
    "$PYTHON" -m pip wheel --quiet --disable-pip-version-check --no-deps --wheel-dir "$PACKAGES" ./kv-client/python
}

pack_typescript() {
    copy_tracked "$WORK/typescript" kv-client/typescript
    (cd "$WORK/typescript/kv-client/typescript" && npm pack --loglevel=warn --pack-destination "$PACKAGES")
}

pack_go() {
    local name="kv-client-go-${VERSION%+*}"
    git archive --prefix="$name/" --output="$PACKAGES/$name.tar.gz" HEAD:kv-client/go . :^bench :^driver :^tools
}

pack_java() {
    # In so short a run, the JVM's optimising compiler costs more CPU time than it saves.
    MAVEN_OPTS="${MAVEN_OPTS:-} -XX:TieredStopAtLevel=1" mvn --batch-mode --quiet --file kv-client/java "-Dkv.build=$WORK/java" package
    cp "$WORK/java/kv-client-${VERSION%+*}"{,-sources,-javadoc}.jar "$PACKAGES"
    cp kv-client/java/pom.xml "$PACKAGES/kv-client-${VERSION%+*}.pom"
}
