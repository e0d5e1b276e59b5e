# shellcheck shell=bash
# Downloads with npm, Go and Maven. Sourced after common.sh. A function whose download fails returns INSTALL_FAILED.

# shellcheck source-path=SCRIPTDIR source=cache.sh
source "$ROOT/scripts/lib/cache.sh"

NPM_REMEDY="Install Node.js with npm, and check that npm reaches its registry ('npm ping')."
GO_REMEDY="Install Go, and check that it reaches the module proxy that 'go env GOPROXY' names."
MAVEN_REMEDY="Install JDK 25 and Maven 3.10, and check that Maven reaches Maven Central or your mirror."
# Maven's messages for a failed download, and those of `limited`.
MAVEN_DOWNLOAD_ERRORS='[Cc]ould not (transfer|resolve|be resolved)|[Ff]ail(ed|ure) to transfer|TEST_INSTALL_SECONDS|mvn is not installed'

# By default, npm tries an unreachable registry for minutes.
run_npm() {
    limited npm "$@" --ignore-scripts --no-audit --no-fund --no-update-notifier --loglevel=error \
        --fetch-retries=1 --fetch-retry-mintimeout=1000 --fetch-timeout=30000
}

# npm_packages_of SOURCE: prints the directory whose node_modules has the packages that SOURCE/package-lock.json pins.
npm_packages_of() {
    say "$TOOLS/npm-$(cache_key "$1"/package{,-lock}.json)"
}

# install_npm SOURCE [OPTION...]
install_npm() {
    install_once "$(npm_packages_of "$1")" "the npm packages of ${1#"$ROOT"/}" "$NPM_REMEDY" install_locked_packages "$@"
}

install_locked_packages() {
    mkdir "$1" && cp "$2"/package{,-lock}.json "$1" && cd "$1" && run_npm ci "${@:3}"
}

# install_go_modules MODULE...: downloads their dependencies into Go's own cache, which all checkouts share.
install_go_modules() {
    # Go has no timeout for a proxy that accepts a request and stays silent. It keeps the modules that have arrived.
    local module INSTALL_SECONDS="${TEST_INSTALL_SECONDS:-180}"
    for module in "$@"; do
        GOWORK=off installing "the Go modules of ${module#"$ROOT"/}" "$GO_REMEDY" limited go -C "$module" mod download || return
    done
}

# By default, Maven waits half an hour for a response. The lock keeps concurrent runs from downloading the same files.
run_maven() (
    mkdir -p "$TOOLS" && exec 3>"$TOOLS/maven.lock" && flock 3 || return
    MAVEN_OPTS="-XX:TieredStopAtLevel=1 -XX:+UseSerialGC ${MAVEN_OPTS:-}" limited mvn --batch-mode --quiet \
        -Daether.transport.http.requestTimeout=45000 -Daether.transport.http.retryHandler.count=1 "$@" 3>&-
)

# maven NAME ARGUMENT...: for goals that download NAME and also build. Any other failure than a download's returns 1.
maven() {
    local output
    ! has_failed_before "$1" || return "$INSTALL_FAILED"
    output="$(run_maven "${@:2}" 2>&1)" && return
    [[ "$output" =~ $MAVEN_DOWNLOAD_ERRORS ]] || { note "$output" && return 1; }
    report_failed_install "$1" "$MAVEN_REMEDY" "$output"
}

# jars_of SOURCE: prints the directory with the libraries of SOURCE/pom.xml.
jars_of() {
    say "$TOOLS/jars-$(cache_key "$1/pom.xml")"
}

install_jars() {
    install_once "$(jars_of "$1")" "the Java libraries of ${1#"$ROOT"/}" "$MAVEN_REMEDY" copy_jars "$1"
}

copy_jars() {
    run_maven --file "$2" org.apache.maven.plugins:maven-dependency-plugin:3.11.0:copy-dependencies "-DoutputDirectory=$1"
}
