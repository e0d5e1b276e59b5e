# shellcheck shell=bash
# Calls the Kubernetes API as the pod's service account. Sourced, never run.

# api PATH [CURL_OPTION...]
api() {
    local account=/var/run/secrets/kubernetes.io/serviceaccount host="$KUBERNETES_SERVICE_HOST"
    [[ "$host" != *:* ]] || host="[$host]"
    # The token is passed in a pipe, because other processes can read arguments.
    curl --fail --silent --show-error --globoff --noproxy '*' --max-time 30 --cacert "$account/ca.crt" \
        --header @<(printf 'Authorization: Bearer %s' "$(<"$account/token")") \
        "${@:2}" "https://$host:$KUBERNETES_SERVICE_PORT$1"
}

# merge_patch PATH JSON
merge_patch() {
    printf '%s' "$2" |
        api "$1" --request PATCH --header 'Content-Type: application/merge-patch+json' --data-binary @- --output /dev/null
}
