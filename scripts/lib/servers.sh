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
SERVERS_ON_PATH+=(kubernetes-client-1.34.3 "kubernetes-helm-$HELM_VERSION" docker-compose-5.5.1 actionlint-1.7.12 vault-2.0.1)
# Packages that conflict with those of the tests, and so have Python environments of their own.
ETCD_REQUIREMENTS="$ETCD_CLIENTS/requirements.txt"
PATRONI_REQUIREMENTS="$ETCD_CLIENTS/patroni/requirements.txt"

# A server that cannot be installed is reported and left out, also with CI=true: each part needs only some of the servers,
# and the user may have provided them. The tests that need a missing server report that.
install_servers() {
    local package
    unpack nginx libc-ares2 libevent-2.1-7 pgbouncer || true
    command -v micromamba >/dev/null || announce "CANNOT INSTALL the servers of conda-forge: put micromamba on the PATH."
    for package in "${SERVERS_ON_PATH[@]}" "postgresql-$PSQL_VERSION" "redis-server-$REDIS_8_VERSION" "valkey-server-$VALKEY_9_VERSION"; do
        install_conda "${package%-*}" "${package##*-}" || true
    done
    install_conda prometheus "$KUBERNETES_PROMETHEUS_VERSION" || true
    install_once "$TOOLS/keycloak-$KEYCLOAK_VERSION" "Keycloak $KEYCLOAK_VERSION" "$MAVEN_REMEDY" extract_keycloak || true
    install_once "$CRD_DIRECTORY" "the custom resources of the Helm chart" "$GO_REMEDY" copy_crds || true
    install_bench_etcd || true
    install_etcd_programs etcdctl etcdctl:etcdctl etcdutl:etcdutl || true
    install_venv "$ETCD_REQUIREMENTS" || true
    install_venv "$PATRONI_REQUIREMENTS" || true
}

# extract_keycloak DIRECTORY: its distribution from Maven Central.
extract_keycloak() {
    local archive="keycloak-quarkus-dist-$KEYCLOAK_VERSION.tar.gz"
    mkdir "$1" && cd "$1" &&
        run_maven dependency:copy "-Dartifact=org.keycloak:keycloak-quarkus-dist:$KEYCLOAK_VERSION:tar.gz" -DoutputDirectory=. &&
        tar --extract --strip-components=1 --file "$archive" && rm "$archive"
}

# copy_crds DIRECTORY
copy_crds() {
    local modules
    mkdir "$1" && GOWORK=off limited go -C "$1" mod download "$PROMETHEUS_OPERATOR_MODULE" "$CERT_MANAGER_MODULE" || return
    modules="$(go env GOMODCACHE)"
    install -m 0644 -t "$1" "$modules/$CERT_MANAGER_MODULE/deploy/crds/cert-manager.io_certificates.yaml" \
        "$modules/$PROMETHEUS_OPERATOR_MODULE"/example/prometheus-operator-crd/*_{podmonitors,prometheusrules}.yaml
}

install_bench_etcd() {
    install_etcd_programs etcd etcd:server
}

# install_etcd_programs NAME PROGRAM:MODULE...: builds them from etcd's own Go modules into $TOOLS/NAME-VERSION, because
# Debian and conda-forge have old versions.
install_etcd_programs() {
    install_once "$TOOLS/$1-$BENCH_ETCD_VERSION" "$1 $BENCH_ETCD_VERSION" "$GO_REMEDY" build_etcd_programs "${@:2}"
}

# build_etcd_programs DIRECTORY PROGRAM:MODULE...
build_etcd_programs() {
    local pair module
    export GOWORK=off CGO_ENABLED=0
    # `go install` refuses a module with replace directives, so an empty module depends on it.
    mkdir "$1" && cd "$1" && limited go mod init etcd || return
    for pair in "${@:2}"; do
        module="go.etcd.io/etcd/${pair#*:}/v3"
        limited go get "$module@v$BENCH_ETCD_VERSION" && go build -o "bin/${pair%:*}" "$module" || return
    done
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
    export ETCD_PYTHON="${ETCD_PYTHON:-$(venv_of "$ETCD_REQUIREMENTS")/bin/python}"
    export PATRONI="${PATRONI:-$(venv_of "$PATRONI_REQUIREMENTS")/bin/patroni}"
    export PSQL="${PSQL:-$TOOLS/postgresql-$PSQL_VERSION/bin/psql}"
    export PGBOUNCER="${PGBOUNCER:-$UNPACKED/usr/sbin/pgbouncer}"
    export REDIS_8_SERVER="${REDIS_8_SERVER:-$TOOLS/redis-server-$REDIS_8_VERSION/bin/redis-server}"
    export VALKEY_9_SERVER="${VALKEY_9_SERVER:-$TOOLS/valkey-server-$VALKEY_9_VERSION/bin/valkey-server}"
}
