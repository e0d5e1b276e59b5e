#!/bin/bash
# Applies apply.json to the cluster. With monitoring, also stores the CA and an API key for Prometheus in a Secret.
# It is idempotent: an API key that still works is kept.
set -euo pipefail
# shellcheck source-path=SCRIPTDIR source=api.sh
source "${BASH_SOURCE[0]%/*}/api.sh"

# store KEY FILE
store() {
    merge_patch "/api/v1/namespaces/$NAMESPACE/secrets/$METRICS_NAME" "{\"data\": {\"$1\": \"$(base64 --wrap=0 "$2")\"}}"
}

has_valid_key() {
    local key=/etc/kv-metrics/token status=0
    [[ -s "$key" ]] || return 1
    KV_TOKEN_FILE="$key" kvctl whoami || status=$?
    # Status 1 is a refusal. An outage says nothing about the key.
    ((status <= 1)) || exit "$status"
    return "$status"
}

# The Job's deadline limits this wait.
until kvctl health; do sleep 2; done
kvctl apply "${BASH_SOURCE[0]%/*}/apply.json"
[[ -n "${METRICS_NAME:-}" ]] || exit 0

# The CA goes first, so that a Job that cannot write the Secret creates no API key.
kvctl cluster-secret --show "$KV_CLUSTER_SECRET_FILE" --certificate >/run/kv/ca.crt
store ca.crt /run/kv/ca.crt
if ! has_valid_key; then
    kvctl api-key create "$METRICS_NAME" --note PodMonitor --out /run/kv/token
    store token /run/kv/token
fi
# The Prometheus operator may not watch this namespace's Secrets, but reads them again when a monitor's labels change.
merge_patch "/apis/monitoring.coreos.com/v1/namespaces/$NAMESPACE/podmonitors/$METRICS_NAME" \
    "{\"metadata\": {\"labels\": {\"kv/credentials-stored\": \"$(date +%s)\"}}}"
