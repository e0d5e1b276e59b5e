# shellcheck shell=bash
# Packs kv-node and kvctl for scripts/release, with their man pages and completions, the .proto files, the manual,
# deploy/, scripts/cluster and the third-party notices. It builds in WORK and writes to PACKAGES.

# Prints the name of the archive, without its suffix.
server_name() {
    say "kv-$VERSION-linux-$(uname -m)"
}

debian_name() {
    say "kv_${VERSION}_$(dpkg --print-architecture).deb"
}

# archive NAME: packs the directory WORK/NAME.
archive() {
    tar --create --gzip --owner=0 --group=0 --file "$PACKAGES/$1.tar.gz" --directory "$WORK" "$1"
}

pack_server() {
    local name reported
    name="$(server_name)"
    reported="$("$KV_BINARIES/kv-node" --version)"
    [[ "${reported%+*}" == "kv-node ${VERSION%+*}" ]] || die "$KV_BINARIES has '$reported', but the source is version ${VERSION%+*}"
    [[ "$reported" == *"+$(program_commit)" ]] || note "'$reported' does not name the last commit that changed the programs"
    ! grep -q FAILPOINTS_SEEN "$KV_BINARIES/kv-node" ||
        die "$KV_BINARIES/kv-node is a local build, which contains failpoints: use the programs of scripts/dist or cargo install"
    gather "$KV_BINARIES" "$WORK/$name"
    archive "$name"
    lay_out "$WORK/$name" "$WORK/debian/kv"
    dpkg-deb --root-owner-group -Zgzip -z6 --build "$WORK/debian/kv" "$PACKAGES/$(debian_name)" >/dev/null
}

# pack_image BUILDER ARCHIVE: packs the image of a release's archive.
pack_image() {
    tar --extract --file "$2" --directory "$WORK"
    build_image "$1" "$WORK/$(server_name)" "kv:${VERSION%+*}" "$WORK/image.tar"
    gzip <"$WORK/image.tar" >"$PACKAGES/$(server_name).image.tgz"
}

# gather BINARIES DIR: collects the archive's contents. Symbols are kept for backtraces.
gather() {
    install -D -t "$2/bin" "$1/kv-node" "$1/kvctl"
    strip --strip-debug "$2"/bin/*
    # Copy only tracked files: an untracked key may be stored next to a configuration file.
    (
        cd "$ROOT" || exit
        git ls-files -z ':(glob)*.md' LICENSE docs deploy :^deploy/debian kv-proto/proto \
            kv-client/README.md ':(glob)kv-client/*/README.md' kv-client/examples ':(glob)kv-client/*/cookbook/**' |
            xargs -0 cp --parents --no-preserve=mode -t "$2"
        cp --parents --no-preserve=mode -t "$2" scripts/{cluster,etcd-snapshot} scripts/lib/{common,nodes}.sh
    )
    chmod +x "$2"/scripts/{cluster,etcd-snapshot}
    for_prebuilt_programs "$2/deploy/docker/Dockerfile" "$VERSION" "$(program_commit)"
    cp -r "$2/kv-proto/proto" "$2/include"
    unlink_sources "$2"
    write_help "$2"
    python3 -B "$ROOT/scripts/notices.py" >"$2/THIRD-PARTY-NOTICES.txt"
}

# unlink_sources DIR: replaces each Markdown link to a file that is not packed with its text and its path in the source.
unlink_sources() {
    (cd "$1" && find . -name '*.md' -exec perl -0777 -i -MFile::Basename -pe '
        s{^```.*?^```(*SKIP)(*FAIL) | `[^`]*`(*SKIP)(*FAIL) | \[([^][]*)\]\(([^\s):\#]+)(?:\#[^)]*)?\)}{
            my ($link, $text, $path) = ($&, $1, dirname($ARGV) . "/$2");
            $path =~ s,^\./,,;
            1 while $path =~ s,[^/]+/\.\./,,;
            -e $path ? $link : "$text (source: `$path`)"
        }gemsx' {} +)
}

# write_help DIR: writes man pages and completions below DIR/share, where Debian has them below /usr/share.
write_help() {
    local program share="$1/share"
    mkdir -p "$share"/{man/man1,bash-completion/completions,zsh/vendor-completions,fish/vendor_completions.d}
    for program in kv-node kvctl; do
        "$1/bin/$program" man "$share/man/man1"
        "$1/bin/$program" completions bash >"$share/bash-completion/completions/$program"
        "$1/bin/$program" completions zsh >"$share/zsh/vendor-completions/_$program"
        "$1/bin/$program" completions fish >"$share/fish/vendor_completions.d/$program.fish"
    done
    gzip -9 --no-name "$share"/man/man1/*
}

# debian_copyright DIR: prints Debian's `copyright` file. It repeats the notices, because a system that leaves out the
# manual keeps only this file.
debian_copyright() {
    say "kv is licensed under the Apache License, Version 2.0: see /usr/share/common-licenses/Apache-2.0."
    say ""
    cat "$1/THIRD-PARTY-NOTICES.txt"
}

# lay_out DIR TREE: moves the archive's contents to their Debian paths.
lay_out() {
    local depends
    mkdir -p "$2/usr" "$1/share/doc" "$1/share/kv/bin"
    # Not with the manual, which a system may leave out. scripts/cluster finds the programs in `bin`, as in the archive.
    mv "$1/scripts" "$1/share/kv"
    ln -s -t "$1/share/kv/bin" ../../../bin/{kv-node,kvctl}
    # The manual links to this script.
    mkdir "$1/scripts"
    ln -s -t "$1/scripts" ../../../kv/scripts/etcd-snapshot
    install -D -m 0644 -t "$2/lib/systemd/system" "$1/deploy/systemd/kv-node.service"
    install -D -m 0644 -t "$2/etc/kv" "$1/deploy/systemd/kv.toml"
    install -D -t "$2/DEBIAN" "$ROOT"/deploy/debian/*
    debian_copyright "$1" >"$1/copyright"
    mv "$1"/{bin,include,share} "$2/usr"
    mv "$1" "$2/usr/share/doc/kv"
    say /etc/kv/kv.toml >"$2/DEBIAN/conffiles"
    # dpkg-shlibdeps must run inside a source package.
    touch "$WORK/debian/control"
    # Debian's libraries come first, because those of another compiler belong to no package.
    depends="$(cd "$WORK" && dpkg-shlibdeps "-l/lib/$(dpkg-architecture -qDEB_HOST_MULTIARCH)" -O "$2"/usr/bin/*)"
    cat >"$2/DEBIAN/control" <<END
Package: kv
Version: $VERSION
Architecture: $(dpkg --print-architecture)
Maintainer: ${DEBEMAIL:-$(git -C "$ROOT" log -1 --format='%an <%ae>')}
Installed-Size: $(du -sk "$2" | cut -f1)
Depends: ${depends#*=}, passwd
Recommends: ca-certificates
Section: database
Priority: optional
Description: Raft-replicated, sharded key-value cluster
 The node, kv-node, with its systemd unit, and the command line tool kvctl.
END
}
