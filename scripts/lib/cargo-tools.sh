# shellcheck shell=bash
# Installs cargo's subcommands without root, and compiles them only as the last resort. Sourced by tools.sh.

NEXTEST_VERSION=0.9.132
DENY_VERSION=0.19.0
PATH="$TOOLS/cargo-nextest-$NEXTEST_VERSION/bin:$TOOLS/cargo-deny-$DENY_VERSION/bin:$PATH"

RELEASES_URL=https://github.com
# The SHA-256 of the makers' archives, by NAME-VERSION-PLATFORM, as the manifests of taiki-e/install-action record them.
declare -A RELEASE_HASHES=(
    ["cargo-nextest-0.9.132-Linux-x86_64"]=e22f14ecaff5519dbfe521e8717d64e9989648bddc23eb1f71bb0053518a52e7
    ["cargo-nextest-0.9.132-Linux-aarch64"]=592db3fa3d3ee62f109dc149554811eb8ecdc68e1514be5af79986b1560e2e0d
    ["cargo-deny-0.19.0-Linux-x86_64"]=0e8c2aa59128612c90d9e09c02204e912f29a5b8d9a64671b94608cbe09e064f
    ["cargo-deny-0.19.0-Linux-aarch64"]=2b3567a60b7491c159d1cef8b7d8479d1ad2a31e29ef49462634ad4552fcc77d
)

# release_url NAME VERSION
release_url() {
    case "$1" in
        cargo-nextest) say "$RELEASES_URL/nextest-rs/nextest/releases/download/$1-$2/$1-$2-$(uname -m)-unknown-linux-gnu.tar.gz" ;;
        cargo-deny) say "$RELEASES_URL/EmbarkStudios/cargo-deny/releases/download/$2/$1-$2-$(uname -m)-unknown-linux-musl.tar.gz" ;;
    esac
}

# install_cargo_tool NAME VERSION: into $TOOLS/NAME-VERSION, from conda-forge, from its makers' release, or from source.
install_cargo_tool() {
    local directory="$TOOLS/$1-$2" hash
    [[ ! -x "$directory/bin/$1" ]] || return 0
    install_conda "$1" "$2" && return
    hash="${RELEASE_HASHES[$1-$2-$(uname -s)-$(uname -m)]:-}"
    if [[ -n "$hash" ]]; then
        install_once "$directory" "the released binary of $1 $2" "It is compiled instead." install_release "$1" "$2" "$hash" && return
    fi
    install_once "$directory" "$1 $2 from source, which takes several minutes" \
        "Check that cargo reaches its registry." compile_cargo_tool "$1" "$2"
}

# download URL FILE
download() {
    if command -v curl >/dev/null; then
        limited curl --fail --silent --show-error --location --connect-timeout 15 --speed-time 20 --output "$2" "$1"
    elif command -v wget >/dev/null; then
        limited wget --no-verbose --tries 1 --timeout 20 --output-document "$2" "$1"
    else
        note "neither curl nor wget is installed"
        return 1
    fi
}

# install_release DIRECTORY NAME VERSION HASH
install_release() {
    local archive="$1/release.tar.gz" url hash
    url="$(release_url "$2" "$3")"
    mkdir -p "$1/bin" && download "$url" "$archive" && hash="$(sha256sum <"$archive")" || return
    [[ "${hash%% *}" == "$4" ]] || { note "$url has the SHA-256 ${hash%% *}, not the pinned $4" && return 1; }
    tar --extract --gzip --to-stdout --file "$archive" --no-anchored "$2" >"$1/bin/$2" && rm "$archive" && chmod +x "$1/bin/$2" &&
        # The binary may need a newer C library than the machine has.
        "$1/bin/$2" --version
}

# compile_cargo_tool DIRECTORY NAME VERSION
compile_cargo_tool() {
    env -u CARGO_TARGET_DIR cargo install --locked --root "$1" --version "$3" "$2"
}
