# shellcheck shell=bash
# The part `check` of scripts/proof: the fault tests of the other parts, at sizes that two cores finish within 80 minutes.
# Sourced by that script. Each test is a stage check:NAME, and the report counts all other stages as the build.

CHECKS=(storm-plain storm-secure storm-standby storm-small-caches sick-nodes schedule data-calls redis redis-variants etcd
    negative-control restless-1 restless-2 power-cuts blob-files bad-disks full-disks slow-disks damaged-files
    failpoint-crashes failpoint-errors simulation simulation-sick conditions bulk-load readers upgrade mixed-builds soak)

CHECK_SIZES=(POWER_CUTS=10 BAD_DISK_ROUNDS=2 FIRST_START_SHARE=5 FAILPOINT_SHARE=6 PRESSURE_PERCENT=100)
# Long enough for every kind of sickness.
CHECK_STORM_MINUTES=1.5
CHECK_SIM_SEEDS=32
CHECK_SICK_SIM_SEEDS=12
CHECK_SOAK_HOURS=0.1
SIM_COPY="$PENDING_RESULTS/sim-program"

NEEDS+=([last-release]=install [sim-build]=install [same-product]='tools last-release sim-build build' [check]=same-product)

stages_of_check() {
    say "${CHECKS[*]/#/check:}"
}

stage_last_release() {
    "$ROOT/scripts/released" "$LAST_RELEASE"
}

# The seeds run a copy, because scripts/sim would compile later edits.
stage_sim_build() {
    "$ROOT/scripts/sim" build-long
    cp --remove-destination "$BUILT/kv-sim" "$SIM_COPY"
}

stage_same_product() {
    [[ "$(product_hash)" == "$PRODUCT" ]] || die "the product's code changed during the build: run scripts/proof check again"
}

# sample SHARE PATTERN: runs one in SHARE of the cluster tests whose names begin with PATTERN. The seed chooses
# them. At least SHARE tests must match, because cargo-nextest fails if it runs none.
sample() {
    local names
    # Not with --partition, which divides the ignored tests separately, and so can leave a share empty.
    names="$(cargo nextest list "${BUILT_TESTS[@]}" --filterset "binary_id(kv-tests::nodes) & test(/^($2)/)" \
        "${RUN_OPTIONS[@]}" --message-format oneline |
        awk -v share="$1" -v chosen=$((TEST_SEED % $1)) 'NR % share == chosen { print $2 }' | paste -sd '|')"
    rust_tests "binary_id(kv-tests::nodes) & test(/^($names)\$/)" "${RUN_OPTIONS[@]}"
}

# check_storm NUMBER OPTION...: each number has its own seed, and 3 to 5 nodes in turn.
check_storm() {
    local seed=$((TEST_SEED + $1))
    storm "$seed" "$CHECK_STORM_MINUTES" --nodes $((3 + seed % 3)) "${@:2}"
}

# check_restless NUMBER: the gate's sample, which each seed draws differently. The gate also tests the other clients.
check_restless() {
    TEST_TIER=gate TEST_SEED=$((TEST_SEED + $1)) KV_CLIENTS=rust python_suite tests/restless
}

simulate() {
    KV_SIM_RUNS="$KV_PROOF_RUNS/simulation.jsonl" "$SIM_COPY" "$@"
}

stage_check() {
    export "${CHECK_SIZES[@]}"
    case "$1" in
        storm-plain) check_storm 1 --variant plain ;;
        storm-secure) check_storm 2 --variant secure ;;
        storm-standby) check_storm 3 --variant standby ;;
        storm-small-caches) storm $((TEST_SEED + 4)) "$CHECK_STORM_MINUTES" --nodes 3 --variant small-caches ;;
        sick-nodes) storm $((TEST_SEED + 5)) "$CHECK_STORM_MINUTES" --nodes 5 --sick-nodes ;;
        schedule) sample 4 'storms::nemesis::(the_worst_faults|boots_with_wrong_clocks|stalls_of_all_nodes|false_resets)' ;;
        data-calls) sample 1 storms::nemesis::counters_and_range_calls ;;
        redis) sample 1 storms::redis::counters_lists_streams ;;
        redis-variants) sample 2 'storms::redis::(cluster_port|large)::' ;;
        etcd) sample 1 storms::etcd_port:: ;;
        negative-control) sample 3 storms::negative_control:: ;;
        restless-*) check_restless "${1#*-}" ;;
        power-cuts) sample 1 disks::power_cut:: ;;
        blob-files) sample 2 disks::blob_files:: ;;
        bad-disks) sample 1 disks::bad_disks:: ;;
        full-disks) sample 2 disks::disk_full:: ;;
        slow-disks) sample 3 'disks::(slow_disks|flow_control)::' ;;
        damaged-files) sample 1 'disks::(damaged_files|first_start)::' ;;
        failpoint-crashes) sample 1 'failpoints::(a_crash_|coordinator::|resharding::)' ;;
        failpoint-errors) sample 1 'failpoints::(sleeping_|an_injected_)' ;;
        simulation) simulate campaign 0 "$CORES" "$CHECK_SIM_SEEDS" ;;
        simulation-sick) simulate shape sick 0 "$CORES" "$CHECK_SICK_SIM_SEEDS" ;;
        conditions) stage_conditions ;;
        bulk-load) sample 1 'pressure::bulk_load::.*_128_mib' ;;
        readers) sample 2 'pressure::readers::readers_(of_all_methods|through_a_follower)' ;;
        upgrade) sample 1 "cluster::(upgrade::nodes_of_|rolling_upgrade::)release_$LAST_RELEASE" ;;
        mixed-builds) sample 4 "cluster::upgrade::(mixed_builds|access)::.*$LAST_RELEASE" ;;
        soak) soak "$CHECK_SOAK_HOURS" "$MOVING_SOAK_NODES" ;;
        *) die "the part check has no stage check:$1" ;;
    esac
}
