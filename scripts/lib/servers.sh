# shellcheck shell=bash
# The servers of other projects that the long tier tests against, in the versions that the manual lists. Sourced after tools.sh.

REDIS_8_VERSION=8.8.0
VALKEY_9_VERSION=9.1.0
# shellcheck disable=SC2034 # used by scripts/bench
KVROCKS_VERSION=2.14.0
# The etcd that the benchmarks and tests/etcd compare with.
BENCH_ETCD_VERSION=3.7.5
# The PostgreSQL that Patroni runs, and whose psql the mirror is compared with.
PSQL_VERSION=18.6
KEYCLOAK_VERSION=26.4.0
HELM_VERSION=4.2.0
# Debian's Prometheus is built without discovery in Kubernetes.
KUBERNETES_PROMETHEUS_VERSION=2.34.0
# The Go modules that define the custom resources of the Helm chart.
PROMETHEUS_OPERATOR_MODULE=github.com/prometheus-operator/prometheus-operator@v0.85.0
CERT_MANAGER_MODULE=github.com/cert-manager/cert-manager@v1.19.1
CRD_DIRECTORY="$TOOLS/crds-${PROMETHEUS_OPERATOR_MODULE#*@}-${CERT_MANAGER_MODULE#*@}"
# Packages of conda-forge, as NAME-VERSION, whose programs the tests find on the PATH.
SERVERS_ON_PATH=(kubernetes-server-1.34.3 etcd-3.4.16 minio-server-2025.01.20.14.49.07 seaweedfs-4.18 rclone-1.73.3)
SERVERS_ON_PATH+=(kubernetes-client-1.34.3 "kubernetes-helm-$HELM_VERSION" docker-compose-5.5.1 actionlint-1.7.12)

# Keycloak's distribution from Maven Central, into $TOOLS/keycloak-VERSION.
install_keycloak() {
    local directory="$TOOLS/keycloak-$KEYCLOAK_VERSION" archive="keycloak-quarkus-dist-$KEYCLOAK_VERSION.tar.gz"
    [[ ! -f "$directory/installed" ]] || return 0
    command -v mvn >/dev/null || return 1
    note "installing Keycloak $KEYCLOAK_VERSION"
    rm -rf -- "$directory"
    mkdir -p "$directory"
    (cd "$directory" &&
        mvn --batch-mode --quiet dependency:copy "-Dartifact=org.keycloak:keycloak-quarkus-dist:$KEYCLOAK_VERSION:tar.gz" -DoutputDirectory=. >&2 &&
        tar --extract --strip-components=1 --file "$archive" && rm "$archive" && touch installed)
}

install_crds() {
    local modules
    [[ ! -f "$CRD_DIRECTORY/installed" ]] || return 0
    command -v go >/dev/null || return 1
    modules="$(go env GOMODCACHE)"
    mkdir -p "$CRD_DIRECTORY"
    GOWORK=off go -C "$CRD_DIRECTORY" mod download "$PROMETHEUS_OPERATOR_MODULE" "$CERT_MANAGER_MODULE" &&
        install -m 0644 -t "$CRD_DIRECTORY" "$modules/$CERT_MANAGER_MODULE/deploy/crds/cert-manager.io_certificates.yaml" \
            "$modules/$PROMETHEUS_OPERATOR_MODULE"/example/prometheus-operator-crd/*_{podmonitors,prometheusrules}.yaml &&
        touch "$CRD_DIRECTORY/installed"
}

# A server that cannot be installed is left out. The tests that need it report that.
install_servers() {
    local package
    for package in nginx libc-ares2 libevent-2.1-7 pgbouncer; do
        unpack "$package" || true
    done
    for package in "${SERVERS_ON_PATH[@]}" "postgresql-$PSQL_VERSION" "redis-server-$REDIS_8_VERSION" "valkey-server-$VALKEY_9_VERSION"; do
        install_conda "${package%-*}" "${package##*-}" || true
    done
    install_conda prometheus "$KUBERNETES_PROMETHEUS_VERSION" || true
    install_keycloak || true
    install_crds || true
    install_bench_etcd || true
    install_etcdctl || true
    install_venv etcd-python "$ETCD_CLIENTS/requirements.txt" || true
    install_venv patroni "$ROOT/tests/etcd/clients/patroni/requirements.txt" || true
}

# build_etcd_programs NAME PROGRAM:MODULE...: builds them from etcd's own Go modules into $TOOLS/NAME-VERSION, because Debian
# and conda-forge have old versions.
build_etcd_programs() {
    local directory="$TOOLS/$1-$BENCH_ETCD_VERSION" pair module
    [[ ! -f "$directory/installed" ]] || return 0
    command -v go >/dev/null || return 1
    note "building $1 $BENCH_ETCD_VERSION"
    rm -rf -- "$directory"
    mkdir -p "$directory"
    # `go install` refuses a module with replace directives, so an empty module depends on it.
    GOWORK=off go -C "$directory" mod init etcd >&2 || return
    for pair in "${@:2}"; do
        module="go.etcd.io/etcd/${pair#*:}/v3"
        (cd "$directory" && export GOWORK=off CGO_ENABLED=0 &&
            go get "$module@v$BENCH_ETCD_VERSION" && go build -o "bin/${pair%:*}" "$module") >&2 || return
    done
    touch "$directory/installed"
}

install_bench_etcd() {
    build_etcd_programs etcd etcd:server
}

install_etcdctl() {
    build_etcd_programs etcdctl etcdctl:etcdctl etcdutl:etcdutl
}

# install_venv NAME REQUIREMENTS: a Python environment in $TOOLS/NAME, for packages that conflict with those of the tests.
install_venv() {
    local directory="$TOOLS/$1"
    if cmp --quiet "$2" "$directory/installed" && [[ -x "$directory/bin/python" ]]; then return; fi
    note "installing $1"
    python3 -m venv --clear "$directory" >&2 &&
        "$directory/bin/python" -m pip install --quiet --disable-pip-version-check --requirement "$2" >&2 &&
        cp "$2" "$directory/installed"
}

# Shows the tests where the servers are. Programs and variables that the user has provided take precedence.
export_servers() {
    local package
    for package in "${SERVERS_ON_PATH[@]}" "keycloak-$KEYCLOAK_VERSION"; do
        PATH+=":$TOOLS/$package/bin"
    done
    export KUBERNETES_CRDS="${KUBERNETES_CRDS:-$CRD_DIRECTORY}"
    export KUBERNETES_PROMETHEUS="${KUBERNETES_PROMETHEUS:-$TOOLS/prometheus-$KUBERNETES_PROMETHEUS_VERSION/bin/prometheus}"
    export ETCD_SERVER="${ETCD_SERVER:-$TOOLS/etcd-$BENCH_ETCD_VERSION/bin/etcd}"
    export ETCD_CTL="${ETCD_CTL:-$TOOLS/etcdctl-$BENCH_ETCD_VERSION/bin/etcdctl}"
    export ETCD_UTL="${ETCD_UTL:-$TOOLS/etcdctl-$BENCH_ETCD_VERSION/bin/etcdutl}"
    export ETCD_PYTHON="${ETCD_PYTHON:-$TOOLS/etcd-python/bin/python}"
    export PATRONI="${PATRONI:-$TOOLS/patroni/bin/patroni}"
    export PSQL="${PSQL:-$TOOLS/postgresql-$PSQL_VERSION/bin/psql}"
    export PGBOUNCER="${PGBOUNCER:-$UNPACKED/usr/sbin/pgbouncer}"
    export REDIS_8_SERVER="${REDIS_8_SERVER:-$TOOLS/redis-server-$REDIS_8_VERSION/bin/redis-server}"
    export VALKEY_9_SERVER="${VALKEY_9_SERVER:-$TOOLS/valkey-server-$VALKEY_9_VERSION/bin/valkey-server}"
}
