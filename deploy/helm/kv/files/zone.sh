#!/bin/bash
# Writes the zone of the Kubernetes node NODE_NAME to the configuration file KV_CONFIG.
set -euo pipefail
# shellcheck source-path=SCRIPTDIR source=api.sh
source "${BASH_SOURCE[0]%/*}/api.sh"

node="$(api "/api/v1/nodes/$NODE_NAME")"
label='"topology\.kubernetes\.io/zone": *"([^"]*)"'
if [[ "$node" =~ $label ]]; then
    printf 'zone = "%s"\n' "${BASH_REMATCH[1]}"
else
    echo "$NODE_NAME has no label topology.kubernetes.io/zone: starting without a zone" >&2
fi >"$KV_CONFIG"
