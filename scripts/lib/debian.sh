# shellcheck shell=bash
# Programs of Debian beside the build. They are not installed: that takes root, and may start a server.

UNPACKED="$CARGO_TARGET_DIR/unpacked"
# redis-cli and redis-benchmark, with their libraries.
# shellcheck disable=SC2034
REDIS_TOOLS=(libatomic1 libjemalloc2 liblzf1 redis-tools)

unpack() {
    if [[ -d "$UNPACKED/usr/share/doc/$1" ]]; then return; fi
    mkdir -p "$UNPACKED"
    (
        cd "$UNPACKED" &&
            { apt-get download "$1" || { apt-get update && apt-get download "$1"; }; } &&
            dpkg-deb --extract "$1"_*.deb .
    ) >&2
}

# Runs a command that finds what was unpacked.
with_unpacked() {
    local libraries
    libraries="$UNPACKED/usr/lib/$(uname -m)-linux-gnu${LD_LIBRARY_PATH:+:$LD_LIBRARY_PATH}"
    PATH="$UNPACKED/usr/bin:$PATH" LD_LIBRARY_PATH="$libraries" "$@"
}
