#!/bin/bash
# Writes the zone of the Kubernetes node NODE_NAME to the configuration file KV_CONFIG.
set -euo pipefail
# shellcheck source-path=SCRIPTDIR source=api.sh
source "${BASH_SOURCE[0]%/*}/api.sh"

node="$(api "/api/v1/nodes/$NODE_NAME")"
label='"topology\.kubernetes\.io/zone": *"([^"]*)"'
setting=
if [[ "$node" =~ $label ]]; then
    setting="zone = \"${BASH_REMATCH[1]}\""
else
    echo "$NODE_NAME has no label topology.kubernetes.io/zone: starting without a zone" >&2
fi
# The file is on the data volume. An unchanged file is not written, so that the pod also starts if that volume is full.
[[ -f "$KV_CONFIG" && "$(<"$KV_CONFIG")" == "$setting" ]] || printf '%s\n' "$setting" >"$KV_CONFIG"
