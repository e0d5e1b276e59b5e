# shellcheck shell=bash
# Manages the directory, process and ports of each local node. Sourced by scripts/cluster.
#
# Invariant: only processes that this script started are signalled: a pid counts as node N only if its executable is
# kv-node and its command line names node N's data directory.

KV_HOME="${KV_HOME:-${XDG_STATE_HOME:-$HOME/.local/state}/kv-cluster}"
KV_BASE_PORT="${KV_BASE_PORT:-7000}"
KV_BASE_HTTP_PORT="${KV_BASE_HTTP_PORT:-7100}"

# Timeout for a graceful stop, which transfers leaders and flushes. Used by scripts/cluster.
# shellcheck disable=SC2034
STOP_SECONDS=60

# The cluster secret's file in KV_HOME. Only a secure cluster has it.
SECRET=secret

node_dir() {
    printf '%s/node%d' "$KV_HOME" "$1"
}

grpc_address() {
    printf '127.0.0.1:%d' "$((KV_BASE_PORT + $1))"
}

http_address() {
    printf '127.0.0.1:%d' "$((KV_BASE_HTTP_PORT + $1))"
}

# Prints the addresses that node N was last started with.
addresses() {
    local redis etcd
    redis="$(cat "$(node_dir "$1")/redis" 2>/dev/null || true)"
    etcd="$(cat "$(node_dir "$1")/etcd" 2>/dev/null || true)"
    printf 'grpc %s  http://%s%s%s' "$(grpc_address "$1")" "$(http_address "$1")" "${redis:+  redis://$redis}" "${etcd:+  etcd $etcd}"
}

# client_address N VARIABLE DEFAULT PROTOCOL: prints node N's address for Redis or etcd, with the base port from VARIABLE
# or else DEFAULT. A default port that is in use, for example by another local cluster, is skipped.
client_address() {
    local port=$((${!2:-$3} + $1))
    if ! port_taken "$port"; then
        printf '127.0.0.1:%d' "$port"
    elif [[ -n "${!2:-}" ]]; then
        die "node $1: port $port is taken$(port_holder "$port"); choose others with $2"
    else
        note "node $1 serves no $4 clients on port $port, which is taken$(port_holder "$port"); choose others with $2"
    fi
}

# Prints the numbers of all nodes that have a directory, in ascending order.
all_nodes() {
    local dir
    for dir in "$KV_HOME"/node*/; do
        dir="${dir%/}"
        if [[ "${dir##*/node}" =~ ^[0-9]+$ ]]; then printf '%s\n' "${dir##*/node}"; fi
    done | sort -n
}

# Like all_nodes, without the nodes known to have been removed from the cluster.
member_nodes() {
    local number
    for number in $(all_nodes); do
        [[ -e "$(node_dir "$number")/removed" ]] || printf '%s\n' "$number"
    done
}

# Marks node N as removed if its readiness check reports that.
note_removal() {
    if [[ "$(why_not_ready "$1")" == *"removed from the cluster"* ]]; then touch "$(node_dir "$1")/removed"; fi
}

# Succeeds if a survivor's `kv-node unsafe-recover` has excluded node N, by recording the largest start number for it.
is_excluded() {
    local id
    id="$(sed -n 's/.*"node_id": *\([0-9]*\).*/\1/p' "$(node_dir "$1")/data/identity.json" 2>/dev/null)" || return 1
    grep -qsF "\"$id\":{\"number\":18446744073709551615," "$KV_HOME"/*/data/starts.json
}

# Prints the pid if node N runs.
node_pid() {
    local pid exe argument dir
    dir="$(node_dir "$1")"
    [[ -r "$dir/pid" ]] || return 1
    pid="$(<"$dir/pid")"
    [[ "$pid" =~ ^[0-9]+$ ]] || return 1
    exe="$(readlink "/proc/$pid/exe" 2>/dev/null)" || return 1
    exe="${exe% (deleted)}" # rebuilt since it was started
    [[ "${exe##*/}" == kv-node ]] || return 1
    while IFS= read -r -d '' argument; do
        if [[ "$argument" == "$dir/data" ]]; then
            printf '%s' "$pid"
            return 0
        fi
    done 2>/dev/null <"/proc/$pid/cmdline"
    return 1
}

# running, paused or stopped.
node_state() {
    local pid state
    pid="$(node_pid "$1")" || {
        printf stopped
        return
    }
    state="$(sed -n 's/^State:[[:space:]]*\(.\).*/\1/p' "/proc/$pid/status" 2>/dev/null || true)"
    if [[ "$state" == T ]]; then printf paused; else printf running; fi
}

signal_node() {
    local pid
    pid="$(node_pid "$2")" || die "node $2 is not running"
    kill "-$1" "$pid"
}

# Succeeds if the process is still exiting, and so may still hold its ports and its data directory's lock.
is_ending() {
    local threads=("/proc/$1/task/"*)
    [[ -e "/proc/$1/task" && ! -e "/proc/$1/exe" ]] || return 1
    ((${#threads[@]} > 1)) || ! grep -q '^State:[[:space:]]*[ZX]' "/proc/$1/status" 2>/dev/null
}

# Waits until node N's process is gone; fails after the given seconds.
await_exit() {
    local pid end=$((SECONDS + $2))
    pid="$(<"$(node_dir "$1")/pid")"
    while node_pid "$1" >/dev/null || is_ending "$pid"; do
        ((SECONDS < end)) || return 1
        sleep 0.1
    done
}

port_holder() {
    command -v ss >/dev/null || return 0
    ss -Hltnp "sport = :$1" 2>/dev/null | sed -n 's/.*users:((\(.*\)))$/ by \1/p' | head -n 1
}

require_free_ports() {
    local port
    for port in $((KV_BASE_PORT + $1)) $((KV_BASE_HTTP_PORT + $1)); do
        if port_taken "$port"; then
            die "node $1: port $port is taken$(port_holder "$port"); choose others with KV_BASE_PORT and KV_BASE_HTTP_PORT"
        fi
    done
}

# Prints one node's share of the cores, within a container's CPU limit.
cores_per_node() {
    local usable="$CORES" quota period nodes
    if read -r quota period 2>/dev/null </sys/fs/cgroup/cpu.max && [[ "$quota" != max ]]; then
        usable=$((quota / period < usable ? quota / period : usable))
    fi
    nodes="$(member_nodes | wc -l)"
    printf '%d' "$((nodes > 0 && usable > nodes ? usable / nodes : 1))"
}

# Starts node N with the arguments that `prepare` saved.
launch() {
    local dir pid arguments redis cluster threads etcd='' budget=512MiB
    dir="$(node_dir "$1")"
    require_free_ports "$1"
    mapfile -t arguments <"$dir/arguments"
    redis="$(client_address "$1" KV_BASE_REDIS_PORT 7200 Redis)" || exit
    cluster="$(client_address "$1" KV_BASE_REDIS_CLUSTER_PORT 7300 Redis)" || exit
    # A cluster on other ports may run beside the default one, and must not compete for its etcd ports.
    if [[ -n "${KV_BASE_ETCD_PORT:-}" || "$(grpc_address 0)" == *:7000 ]]; then
        etcd="$(client_address "$1" KV_BASE_ETCD_PORT 7400 etcd)" || exit
    fi
    printf '%s' "$redis" >"$dir/redis"
    printf '%s' "$etcd" >"$dir/etcd"
    # The nodes share this machine's memory and cores. The variables must not override a configuration file.
    threads="$(cores_per_node)"
    if grep -Eqs '^[^#=]*worker_threads' -- "${KV_CONFIG:-}"; then threads=; fi
    if grep -Eqs '^[^#=]*memory_budget' -- "${KV_CONFIG:-}"; then budget=; fi
    # Use variables rather than flags, since older builds ignore them. The node must not inherit this script's lock.
    KV_REDIS_LISTEN="$redis" KV_REDIS_CLUSTER_LISTEN="$cluster" KV_MEMORY_BUDGET="${KV_MEMORY_BUDGET:-$budget}" \
        KV_WORKER_THREADS="${KV_WORKER_THREADS:-$threads}" KV_ETCD_LISTEN="$etcd" \
        setsid "$NODE_BINARY" "${arguments[@]}" >>"$dir/log" 2>&1 </dev/null 9>&- &
    pid=$!
    disown "$pid"
    printf '%d\n' "$pid" >"$dir/pid"
    # node_pid recognises the process only after the forked shell has executed kv-node.
    until node_pid "$1" >/dev/null || ! kill -0 "$pid" 2>/dev/null; do
        sleep 0.01
    done
}

# prepare N ARGUMENT...: saves node N's command line. The arguments select bootstrapping or joining.
prepare() {
    local number="$1" dir
    shift
    dir="$(node_dir "$number")"
    mkdir -p "$dir"
    if [[ -e "$KV_HOME/$SECRET" ]]; then set -- "$@" --cluster-secret-file "$KV_HOME/$SECRET"; fi
    printf '%s\n' --data-dir "$dir/data" --listen "$(grpc_address "$number")" \
        --http-listen "$(http_address "$number")" "$@" >"$dir/arguments"
}

# http_status N PATH: prints the status code of a GET request to node N, or nothing if it does not respond.
http_status() {
    local line=
    {
        exec 3<>"/dev/tcp/127.0.0.1/$((KV_BASE_HTTP_PORT + $1))" || return 0
        printf 'GET %s HTTP/1.0\r\n\r\n' "$2" >&3
        IFS= read -r -t 3 line <&3 || true
        exec 3>&-
    } 2>/dev/null
    line="${line#* }"
    printf '%s' "${line:0:3}"
}

# Prints node N's reasons for not being ready, or nothing if it is ready or does not respond.
why_not_ready() {
    {
        exec 3<>"/dev/tcp/127.0.0.1/$((KV_BASE_HTTP_PORT + $1))" || return 0
        printf 'GET /readyz HTTP/1.0\r\n\r\n' >&3
        timeout 3 sed -n 's/^\[-\] [^:]*: //p' <&3 || true
        exec 3>&-
    } 2>/dev/null
}

# await_http N PATH SECONDS: waits for status 200. Fails with the end of the log if the node exits or time runs out.
# Returns 3 if the node was removed from the cluster.
await_http() {
    local number="$1" path="$2" end=$((SECONDS + $3))
    until [[ "$(http_status "$number" "$path")" == 200 ]]; do
        [[ "$(why_not_ready "$number")" != *"removed from the cluster"* ]] || return 3
        node_pid "$number" >/dev/null || fail_with_log "$number" "exited during startup"
        ((SECONDS < end)) || fail_with_log "$number" "did not answer $path with 200 within $3 s"
        sleep 0.1
    done
}

fail_with_log() {
    note "last lines of $(node_dir "$1")/log:"
    tail -n 15 "$(node_dir "$1")/log" >&2 || true
    die "node $1 $2"
}
