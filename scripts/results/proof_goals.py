"""The project's own goals for the long tier, and the figures that its runs reached.

A goal reads the runs of its own part only, because the part `cluster` runs short versions of the same tests. It is not
met if that part failed or is unfinished, or if a failure stands in a run of its kinds, in any part.
"""

from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

from markdown import paragraph, table
from proof_records import Outcome, Part
from proof_runs import NEGATIVE_CONTROL, STORMS, TIMED_STORMS, Runs
from proof_words import counted, listed, percent, seconds

# A goal's figures, and whether they reach its target.
Reached = tuple[str, bool]

DISK_FAULTS = ("eio", "enospc", "torn", "rot", "slow")
# The code paths that the simulation must take. The simulation reads the same file.
SIMULATED_PATHS = Path(__file__).with_name("simulated_paths.txt").read_text().split()


@dataclass(frozen=True)
class Goal:
    """A target for the runs of some kinds in one part."""

    name: str
    target: str
    part: str
    kinds: Collection[str]
    reached: Callable[[Runs], Reached]

    def judge(self, parts: Sequence[Part]) -> Reached | None:
        """The goal's figures, followed by the reason if they do not count. None if it has no runs."""
        own = next((part for part in parts if part.name == self.part), None)
        if own is None or not (runs := own.runs.of_kind(*self.kinds)):
            return None
        figure, is_reached = self.reached(runs)
        if failed := [part.name for part in parts if self.has_failed_in(part)]:
            return f"{figure}; a run failed in part {listed(failed)}", False
        if own.outcome == Outcome.FAILED:
            return f"{figure}; part {own.name} failed", False
        if own.outcome == Outcome.UNFINISHED:
            return f"{figure}; part {own.name} is unfinished", False
        return figure, is_reached

    def has_failed_in(self, part: Part) -> bool:
        return any(run.kind in self.kinds and run.has_failed for failure in part.failures for run in failure.runs)


GOALS: list[Goal] = []


def goal(name: str, target: str, part: str, kinds: Collection[str]) -> Callable[[Callable[[Runs], Reached]], Goal]:
    """Adds a goal to GOALS. The decorated function judges its runs."""

    def add(reached: Callable[[Runs], Reached]) -> Goal:
        GOALS.append(Goal(name, target, part, kinds, reached))
        return GOALS[-1]

    return add


def all_occur(counts: Iterable[tuple[int, str]]) -> Reached:
    pairs = list(counts)
    return ", ".join(counted(*pair) for pair in pairs), all(count for count, _ in pairs)


def storm_variant(runs: Runs, **events: str) -> Reached:
    """`events` maps the fields that show that the variant's feature was used to their nouns."""
    return all_occur([(len(runs), "storm"), *((runs.total(field), noun) for field, noun in events.items())])


def disk_variant(runs: Runs, field: str) -> Reached:
    """Counts only the runs whose faults are also counted in `field`."""
    cuts, disks = (runs.of_kind(kind).only(lambda run: run.number(field)) for kind in ("power-cut", "disk"))
    figure, has_both = all_occur([(cuts.faults, "power cut"), (disks.faults, "disk fault")])
    return figure, has_both and all(disks.entry("faults", name) for name in DISK_FAULTS)


def at_full_size(runs: Runs, figure: str, is_reached: bool) -> Reached:
    """A run with less data than the default does not reach a goal."""
    share = runs.least("percent")
    return (figure, is_reached) if share >= 100 else (f"{figure}, with {share}% of the data", False)


def served(protocols: Runs, unit: str, one_in: int) -> Reached:
    """Reached if each protocol failed to serve at most one in `one_in` requests or seconds."""
    counts = [(run.text("name"), run.number(f"{unit}_served"), run.number(unit)) for run in protocols]
    shares = listed(f"{percent(good, total, 3)} of {name}" for name, good, total in counts)
    return f"{shares} {unit}", all((total - good) * one_in <= total for _, good, total in counts)


@goal(
    "simulation",
    "200 fresh seeds, with splits, merges, upgrades, increments, range deletion, ingestion and flow control",
    "simulation",
    ["simulation"],
)
def simulation(runs: Runs) -> Reached:
    changes = [(runs.entry("faults", f"{noun}s_done"), noun) for noun in ("split", "merge", "upgrade")]
    taken = sum(1 for name in SIMULATED_PATHS if runs.entry("paths", name))
    figure, has_all = all_occur([(len(runs), "seed"), *changes])
    is_met = has_all and len(runs) >= 200 and taken == len(SIMULATED_PATHS)
    return f"{figure}, {taken} of {len(SIMULATED_PATHS)} code paths", is_met


@goal(
    "storms", "10 storms, 20 minutes in total, 3 to 5 nodes, 200 faults of 16 kinds, some overlapping", "storms", STORMS
)
def storms(runs: Runs) -> Reached:
    minutes, kinds, overlapping = runs.total("seconds") // 60, len(runs.counts("faults")), runs.total("overlapping")
    fewest, most = runs.least("nodes"), runs.most("nodes")
    figure = (
        f"{counted(len(runs), 'storm')}, {counted(minutes, 'minute')}, {fewest} to {most} nodes, "
        f"{counted(runs.faults, 'fault')} of {kinds} kinds, {overlapping:,} overlapping"
    )
    is_long = len(runs) >= 10 and minutes >= 20 and runs.faults >= 200
    return figure, is_long and kinds >= 16 and fewest <= 3 and most >= 5 and overlapping > 0


@goal("secure storms", "keys rotate and forbidden requests are refused during faults", "storms", ["secure"])
def secure_storms(runs: Runs) -> Reached:
    return storm_variant(runs, rotations="key rotation", denied="refused request")


@goal("Redis storms", "counters, lists, streams and locks stay linearizable during faults", "storms", ["redis"])
def redis_storms(runs: Runs) -> Reached:
    return storm_variant(runs, operations="checked operation")


@goal("Redis Cluster storms", "clients follow redirects during faults", "storms", ["redis-cluster"])
def redis_cluster_storms(runs: Runs) -> Reached:
    return storm_variant(runs, redirects="redirect")


@goal("etcd storms", "responses and watches match one history during faults and replica moves", "storms", ["etcd"])
def etcd_storms(runs: Runs) -> Reached:
    return storm_variant(runs, operations="checked response", moves="replica move")


@goal("standby storms", "the standby stays consistent and is promoted", "storms", ["standby"])
def standby_storms(runs: Runs) -> Reached:
    return storm_variant(runs, standby_states="checked state", promotions="promotion")


@goal(
    "load during faults",
    "2,000 requests/s at full load; a million operations checked in all storms, none undecided",
    "storms",
    STORMS,
)
def load_during_faults(runs: Runs) -> Reached:
    full, undecided = runs.of_kind("cluster"), runs.total("undecided")
    mean = full.total("under_faults") // max(full.total("seconds"), 1)
    figure = f"{mean:,}/s (slowest storm {full.least('per_second'):,}/s), {runs.checked:,} checked"
    return f"{figure}, {undecided} undecided", mean >= 2000 and runs.checked >= 1_000_000 and undecided == 0


@goal("clock faults", "jumps of 600 s in both directions and 5% drift leave replicas equal", "storms", STORMS)
def clock_faults(runs: Runs) -> Reached:
    faults = [(runs.entry("faults", f"clock-{noun}"), noun) for noun in ("jump", "drift")]
    return all_occur([*faults, (runs.entry("judged", "equal_replicas"), "replica comparison")])


@goal("recovery from a leader kill", "writes succeed within 3 s", "storms", TIMED_STORMS)
def leader_kill(runs: Runs) -> Reached:
    worst, idle = runs.most("leader_kill_ms"), runs.most("leader_kill_idle_client_ms")
    figure = f"worst of {runs.total('leader_kills')}: {seconds(worst, 3000)}"
    return figure + (f" ({seconds(idle)} for an idle client)" if idle else ""), 0 < worst <= 3000


@goal("recovery from a storm", "writes succeed within 10 s after the faults end", "storms", TIMED_STORMS)
def storm_recovery(runs: Runs) -> Reached:
    worst = runs.most("served_after_ms")
    return f"worst of {len(runs)}: {seconds(worst, 10_000)}", 0 < worst <= 10_000


@goal(
    "negative control", "the checkers detect a deliberately faulty server within a minute", "storms", [NEGATIVE_CONTROL]
)
def negative_control(runs: Runs) -> Reached:
    found, worst = runs.total("found"), runs.most("found_ms")
    return f"{found} of {len(runs)} detected, worst {seconds(worst, 60_000)}", found == len(runs) and worst <= 60_000


@goal("power cuts", "20 power cuts of the whole cluster lose no acknowledged write", "disks", ["power-cut"])
def power_cuts(runs: Runs) -> Reached:
    cuts = f"{counted(runs.faults, 'cut')} ({runs.total('encrypted_faults')} with encryption)"
    return f"{cuts}, {counted(runs.total('acknowledged'), 'write')}", runs.faults >= 20


@goal("disk faults", "10 each of EIO, ENOSPC, torn writes, bit rot and slow syncs", "disks", ["disk"])
def disk_faults(runs: Runs) -> Reached:
    counts = ", ".join(f"{name} {count}" for name, count in runs.counts("faults").items())
    is_enough = all(runs.entry("faults", name) >= 10 for name in DISK_FAULTS)
    return f"{counts} ({runs.total('encrypted_faults')} with encryption)", is_enough


@goal("encrypted disks", "power cuts and each of these disk faults hit encrypted nodes", "disks", ["power-cut", "disk"])
def encrypted_disks(runs: Runs) -> Reached:
    return disk_variant(runs, "encrypted_faults")


@goal("separated values", "power cuts and each of these disk faults hit blob files", "disks", ["power-cut", "disk"])
def separated_values(runs: Runs) -> Reached:
    return disk_variant(runs, "blob_faults")


@goal("saturation", "10 minutes at full load with constant log purges and snapshots", "disks", ["saturation"])
def saturation(runs: Runs) -> Reached:
    minutes = runs.total("seconds") // 60
    return f"{counted(minutes, 'minute')}, {counted(runs.total('acknowledged'), 'write')}", minutes >= 10


@goal(
    "operations under pressure",
    "5 bulk operations complete under each of 4 conditions; the log grows by at most 1.2 times the acknowledged bytes; "
    "memory stays within 1.25 times the budget",
    "pressure",
    ["pressure", "pressure-operation"],
)
def pressure(runs: Runs) -> Reached:
    operations = runs.of_kind("pressure-operation")
    conditions = operations.grouped("condition").values()
    log = max((each.total("log_bytes") / max(each.total("acknowledged_bytes"), 1) for each in conditions), default=0)
    memory = operations.most("peak_bytes") / max(operations.least("budget_bytes"), 1)
    figure = f"{counted(len(operations), 'operation')}, log {log:.2f} times, memory {memory:.2f} times"
    return at_full_size(runs, figure, len(operations) >= 20 and log <= 1.2 and memory <= 1.25)


@goal(
    "bulk loads",
    "at budgets of 128 and 512 MiB: RocksDB never stops writes, a put to another keyspace takes at most 0.5 s, and a "
    "repair sends data within 5 s",
    "pressure",
    ["bulk-load"],
)
def bulk_loads(runs: Runs) -> Reached:
    stops, put, repair = map(runs.most, ("write_stops", "slowest_ms", "repair_delay_ms"))
    figure = f"{counted(stops, 'stop')}, slowest put {put} ms, repair after {seconds(repair, 5000)}"
    return at_full_size(runs, figure, len(runs) >= 2 and stops == 0 and put <= 500 and repair <= 5000)


@goal("failpoints", "70 failpoints, each hit with a crash and with a delay", "failpoints", ["failpoints"])
def failpoints(runs: Runs) -> Reached:
    crashes, delays = (sum(name.startswith(how) for name in runs.counts("faults")) for how in ("crash ", "sleep "))
    return f"{crashes} with a crash, {delays} with a delay", crashes >= 70 and delays >= 70


@goal(
    "overload",
    "10,000 idle connections and 64 MiB messages: a normal client waits at most 1 s, memory is bounded",
    "cluster",
    ["overload"],
)
def overload(runs: Runs) -> Reached:
    connections, slowest = runs.least("silent"), runs.most("slowest_ms")
    figure = f"{counted(connections, 'connection')}, slowest request {slowest} ms"
    return f"{figure}, memory grew by {runs.most('grown_mebibytes')} MiB", connections >= 10_000 and slowest <= 1000


@goal(
    "soak", "2 hours with a kill every 10 minutes, rolling restarts, splits, backups and an upgrade", "soak", ["soak"]
)
def soak(runs: Runs) -> Reached:
    minutes, steps = runs.total("seconds") // 60, ("kill", "rolling restart", "split", "merge", "backup", "upgrade")
    figure, has_all = all_occur([(minutes, "minute"), *((runs.entry("steps", step), step) for step in steps)])
    return figure, has_all and minutes >= 120 and runs.faults >= 12


@goal("requests served in the soak", "99.99% within their default timeout", "soak", ["soak-protocol"])
def served_requests(runs: Runs) -> Reached:
    return served(runs, "requests", 10_000)


@goal("seconds served in the soak", "99.9% without a failed request", "soak", ["soak-protocol"])
def served_seconds(runs: Runs) -> Reached:
    return served(runs, "seconds", 1000)


@goal(
    "flat resources in the soak", "memory, open files and disk do not grow after the warm-up", "soak", ["soak-resource"]
)
def flat_resources(runs: Runs) -> Reached:
    trends = {name: "flat" if each.least("flat") else "growing" for name, each in runs.grouped("name").items()}
    states = [f"{name} {trends.get(name, 'undecided')}" for name in ("memory", "open files", "disk")]
    return ", ".join(states), all(state.endswith("flat") for state in states)


@goal(
    "leaks",
    "an encrypted node under Valgrind loses no memory; planted leaks of Rust, RocksDB and kv-env are found",
    "leaks",
    ["leaks", "memcheck"],
)
def leaks(runs: Runs) -> Reached:
    allocations, lost, errors = (runs.entry("checked", name) for name in ("allocations", "lost_bytes", "memory_errors"))
    is_sensitive = all(runs.entry("control", f"{source}_leaks") for source in ("rust", "rocksdb", "env"))
    figure = f"{counted(allocations, 'allocation')}, {counted(lost, 'lost byte')}, {counted(errors, 'memory error')}"
    return f"{figure}; planted leaks {'found' if is_sensitive else 'not found'}", is_sensitive and lost + errors == 0


@goal("fuzzing", "5 minutes for every target", "fuzz", ["fuzz"])
def fuzzing(runs: Runs) -> Reached:
    figure = f"{counted(len(runs), 'target')}, {counted(runs.total('inputs'), 'input')}"
    return f"{figure}, at least {runs.least('seconds')} s each", runs.least("seconds") >= 300


@goal("mutants", "every mutant is caught", "mutants", ["mutants"])
def mutants(runs: Runs) -> Reached:
    return f"{runs.total('caught')} of {len(runs)} caught", runs.total("caught") == len(runs)


def goals(parts: Sequence[Part]) -> str:
    """A sentence that counts the goals by their result, and their table."""
    rows = []
    for each in GOALS:
        judged = each.judge(parts)
        figure, result = ("", "not run") if judged is None else (judged[0], "met" if judged[1] else "**missed**")
        rows.append([each.name, each.target, figure, result])
    met, not_run, missed = (
        [row[0] for row in rows if row[-1] == result] for result in ("met", "not run", "**missed**")
    )
    tally = f"Of {len(GOALS)} goals: {len(met)} met, {len(not_run)} not run, {len(missed)} missed"
    tally += f" ({', '.join(missed)})." if missed else "."
    return f"{paragraph(tally)}\n\n{table(['goal', 'target, without a failure', 'reached', 'result'], rows)}"
