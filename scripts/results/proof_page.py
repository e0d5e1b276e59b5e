"""The page docs/results/tests.md. It depends on the records alone, so parts may run on different days and machines.

A section without runs is left out. The page judges no figure: each test asserts its own limits.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence

from markdown import paragraph, significant, table
from proof_records import PARTS, Outcome, Part, all_runs, finished_check, long_parts
from proof_runs import STORMS, Run, Runs
from proof_summary import known_causes, summary, unexplained_stages, violations
from proof_words import counted, listed, percent, seconds

MIB = 1 << 20

INTRODUCTION = """# Results of the long tests

`scripts/proof report` generates this page from the [records](../testing/results.md) in `tests/proof`.
[Testing](../testing/README.md#the-long-tier) describes the tests, and each [guarantee](../reference/guarantees.md)
names the test that checks it. A *storm* injects kills, network partitions and clock jumps into a real cluster under
load."""

# Edit this text after such a run, because it leaves no record.
DEPLOYMENTS = """The runs under [Docker](../deployment.md#what-is-tested) and on
[Kubernetes](../kubernetes.md#what-is-tested) are no part of the long tier's records. Those pages also say which parts
are untested.

**Not run:**

- `tests/image/compose`.
- A rolling upgrade through ssh or systemd. The [tests](../testing/compatibility.md#upgrades-and-mixed-builds) restart
  local processes.
- The [CI workflow](../internals/releasing.md#github-actions) on GitHub. It passes actionlint."""

KIND_TITLES = {
    **{kind: f"storms {variant}" for kind, variant in STORMS.items()},
    "disk": "disk faults",
    "power-cut": "power cuts",
    "pressure": "bulk operations under pressure",
    "bulk-load": "bulk loads",
    "hundred-million": "many keys on three nodes",
    "leaks": "leak check",
}


def page(parts: Sequence[Part], stages: Mapping[str, Sequence[str]], all_mutants: Collection[str] = ()) -> str:
    """`stages` has the present stages of each part, and `all_mutants` the names of the present mutants."""
    runs = all_runs(long_parts(parts))
    soaks = (Runs(record.runs) for part in long_parts(parts) for record in part.latest.values())
    sections = {
        "Tests": tests(parts, stages),
        "Failures": failures(parts),
        "Fault tests for a release": release_check(parts),
        "Checked operations": operations(runs),
        "Simulation": simulation(runs.of_kind("simulation")),
        "Pressure": [
            *pressure(runs.of_kind("pressure-operation")),
            *bulk_loads(runs.of_kind("bulk-load")),
            *readers(runs.of_kind("readers")),
        ],
        "Soak": soak([each for each in soaks if each.of_kind("soak-protocol")]),
        "Fuzzing": fuzzing(runs.of_kind("fuzz")),
        "Mutants": mutants(runs.of_kind("mutants"), all_mutants),
        "Coverage": coverage(runs.of_kind("coverage")),
        "Advisories": advisories(runs.of_kind("advisories")),
        "Deployments": [DEPLOYMENTS],
    }
    blocks = [block for title, blocks in sections.items() if blocks for block in (f"## {title}", *blocks)]
    return "\n\n".join([INTRODUCTION, summary(parts), *blocks]) + "\n"


def figures(header: Sequence[str], rows: Iterable[Sequence[str]], labels: int = 1) -> str:
    """A table whose first `labels` columns are text, and whose other columns are numbers."""
    return table(header, rows, range(labels, len(header)))


def stage_names(stages: Sequence[str]) -> str:
    """Names stages, and counts those that differ only in their argument."""
    families = Counter(stage.partition(":")[0] for stage in stages)
    names = {stage.partition(":")[0]: f"`{stage}`" for stage in stages}
    return listed(names[name] if count == 1 else f"{count} `{name}` stages" for name, count in families.items())


def result(part: Part) -> str:
    """The part's outcome, or the failures that stand."""
    found = []
    if count := violations(part):
        found.append(f"**broken guarantee**: {counted(count, 'violation')}")
    if unexplained := unexplained_stages(part):
        found.append(f"**unexplained failure** of {stage_names(unexplained)}")
    causes = known_causes(part)
    if count := sum(not cause.fixed_in for cause in causes):
        found.append(f"**{counted(count, 'open failure')}**")
    if count := sum(bool(cause.fixed_in) for cause in causes):
        found.append(counted(count, "fixed failure"))
    if not found:
        return "no failure, but incomplete" if part.outcome == Outcome.INCOMPLETE else part.outcome
    has_passed = part.outcome in (Outcome.PASSED, Outcome.INCOMPLETE)
    return "; ".join(found) + ("; passed when repeated" if has_passed else "")


def left_out(part: Part, stages: Sequence[str]) -> str:
    """The checks and stages without a result. The summary gives the reason for each skipped check."""
    omitted = [f"{counted(len(part.skipped), 'check')}, named above"] if part.skipped else []
    if part.unfinished_stages:
        omitted.append(f"not finished: {stage_names(part.unfinished_stages)}")
    if added := [stage for stage in stages if stage not in part.latest]:
        omitted.append(f"added since: {stage_names(added)}")
    return "; ".join(omitted)


def tests(parts: Sequence[Part], stages: Mapping[str, Sequence[str]]) -> list[str]:
    rows = {name: [f"{title.removeprefix('the ')} (`{name}`)", "not run", "", "", ""] for name, title in PARTS.items()}
    for part in parts:
        committed, commit = part.tested_commits[0]
        oldest = f"{commit}, of {committed[:10]}"
        rows[part.name][1:] = [result(part), part.records[-1].date, oldest, left_out(part, stages.get(part.name, []))]
    text = (
        "A result stands for the commit that it ran on. After a fix only the affected stages are repeated, so one test "
        "can span several commits, except for `check`. A failure stays here until its stage passes on changed code."
    )
    if machines := sorted({record.machine for part in parts for record in part.latest.values() if record.machine}):
        text += f" The tests ran on {listed(f'`{machine}`' for machine in machines)}."
    if shared := [f"`{part.name}`" for part in parts if part.shared_cpus]:
        text += f" Other work shared the CPUs with {listed(shared)}."
    return [paragraph(text), table(["test", "result", "date", "oldest commit", "left out"], rows.values())]


def failures(parts: Sequence[Part]) -> list[str]:
    rows = [
        [f"`{part.name}`", cause.text, f"fixed in {cause.fixed_in}" if cause.fixed_in else "**open**"]
        for part in parts
        for cause in known_causes(part)
    ]
    text = "These failures have a known cause. The stage of a fixed failure has not passed since the fix."
    return [text, table(["part", "cause", "state"], rows)] if rows else []


def release_check(parts: Sequence[Part]) -> list[str]:
    link = "[`scripts/proof check`](../testing/README.md#the-check)"
    if (check := finished_check(parts)) is None:
        return [paragraph(f"{link} has no complete result. It includes the rolling upgrade from the last release.")]
    last = check.records[-1]
    text = (
        f"{link} took {counted(check.minutes, 'minute')} after its build, on `{last.machine}` with the seed "
        f"{last.seed}. All stages ran on the product's code of commit {last.commit}."
    )
    text = " ".join([text, *map(soak_steps, check.runs.of_kind("soak")), "The later sections have the longer tests."])
    stages = [
        [f"`{stage}`", record.result, f"{record.seconds / 60:.1f}"] for stage, record in check.timed_stages.items()
    ]
    return [paragraph(text), *operations_table(check.runs), figures(["stage", "result", "minutes"], stages, labels=2)]


def operations_table(runs: Runs) -> list[str]:
    rows = []
    for kind, each in runs.grouped("kind").items():
        if each.checked or each.total("read_back"):
            counts = [f"{count:,}" if count else "" for count in (each.faults, each.checked, each.total("read_back"))]
            minutes = each.total("seconds") / 60
            rows.append([KIND_TITLES.get(kind, kind), f"{len(each):,}", f"{minutes:.1f}", *counts])
    header = ["test", "runs", "minutes", "faults", "operations checked", "values read back"]
    return [figures(header, sorted(rows))] if rows else []


def operations(runs: Runs) -> list[str]:
    text = (
        "An operation counts if it was answered and a checker judged its result. Failed requests, reads of one key "
        "with unbounded staleness and the negative control do not count. Tests without a history only read values "
        "back. The simulation's minutes are simulated."
    )
    return [paragraph(text), *tables] if (tables := operations_table(runs)) else []


def simulation(seeds: Runs) -> list[str]:
    rows = [
        [name.replace("_", " "), f"{sum(Runs([seed]).entry('workloads', name) > 0 for seed in seeds):,}", f"{count:,}"]
        for name, count in seeds.counts("workloads").items()
    ]
    text = "Each seed of the [simulation](../testing/simulation.md) draws its workloads."
    return [text, figures(["workload", "seeds", "operations checked"], rows)] if rows else []


def memory(run: Run) -> str:
    return f"{run.number('peak_bytes') // MIB} of {run.number('budget_bytes') // MIB}"


def pressure(runs: Runs) -> list[str]:
    if not runs:
        return []
    conditions = runs.grouped("condition")
    names = list(dict.fromkeys(run.text("name") for run in runs))

    def column(each: Runs) -> list[str]:
        times = {run.text("name"): seconds(run.number("duration_ms")) for run in each}
        sizes = [significant(each.total(field) / MIB) for field in ("acknowledged_bytes", "log_bytes")]
        peak = max(each, key=lambda run: run.number("peak_bytes"))
        return [*(times.get(name, "") for name in names), *sizes, memory(peak)]

    labels = [*names, "acknowledged, MiB", "log, MiB", "peak memory, MiB"]
    text = (
        "Bulk operations must complete when a resource is scarce ([method](../testing/pressure.md)). Log growth and "
        "memory are those of the node with the most, over all operations. Memory stands beside the node's budget."
    )
    rows = zip(labels, *map(column, conditions.values()), strict=True)
    return [paragraph(text), figures(["operation", *conditions], rows)]


def bulk_loads(runs: Runs) -> list[str]:
    rows = [
        [
            f"{run.number('acknowledged_bytes') // MIB:,}",
            seconds(run.number("duration_ms")),
            memory(run),
            f"{run.number('level0_files'):,}",
            f"{run.number('write_stops'):,}",
            f"{run.number('slowest_ms'):,} ms",
            seconds(run.number("repair_delay_ms")),
        ]
        for run in runs
        if run.number("duration_ms")
    ]
    header = ["bulk load, MiB", "time", "peak memory, MiB", "most level-0 files", "write stops"]
    return [figures([*header, "slowest other put", "repair sends data after"], rows, labels=0)] if rows else []


def readers(runs: Runs) -> list[str]:
    def row(name: str, each: Runs) -> list[str]:
        peak = max(each, key=lambda run: run.number("peak_bytes"))
        counts = [f"{each.total('loads'):,}", f"{each.most('callers'):,}"]
        return [name, *counts, memory(peak), f"{each.most('slowest_ms'):,} ms"]

    rows = [row(name, each) for name, each in runs.grouped("name").items()]
    header = ["readers", "loads", "callers at once", "peak memory, MiB", "slowest request of another tenant"]
    return [figures(header, rows)] if rows else []


def soak_steps(run: Run) -> str:
    # Records without the field are of three nodes.
    nodes, steps = run.number("nodes") or 3, Runs([run]).counts("steps")
    length = counted(run.number("seconds") // 60, "minute")
    completed = listed(counted(count, name) for name, count in steps.items()) or "no step"
    return f"A soak of {length} on {nodes} nodes completed {completed}."


def soak(soaks: Sequence[Runs]) -> list[str]:
    """Each soak has the runs of one stage."""
    text = (
        "A paced load runs through an upgrade, kills, restarts, splits and backups ([method](../testing/soak.md)). A "
        "second is served if all of its requests succeed within 5 s. Memory and open files are medians of one "
        "process, without a restart."
    )
    blocks: list[str] = []
    for runs in soaks:
        blocks += [paragraph(soak_steps(run)) for run in runs.of_kind("soak")]
        blocks += [availability(runs.of_kind("soak-protocol")), *resources(runs.of_kind("soak-resource"))]
    return [paragraph(text), *blocks] if blocks else []


def availability(protocols: Runs) -> str:
    def row(run: Run) -> list[str]:
        requests, length = run.number("requests"), run.number("seconds")
        counts = [requests, requests - run.number("requests_served"), length, length - run.number("seconds_served")]
        cells = [f"{count:,}" for count in (*counts, run.number("seconds_slow"))]
        return [run.text("name"), *cells, seconds(run.number("slowest_ms"))]

    header = [
        "protocol",
        "requests",
        "not served",
        "seconds",
        "not served",
        "with a request over 1 s",
        "slowest request",
    ]
    return figures(header, map(row, protocols))


def resources(runs: Runs) -> list[str]:
    def row(run: Run) -> list[str]:
        unit, suffix = (1, "") if run.text("name") == "open files" else (MIB, " MiB")
        amounts = [f"{run.number(field) // unit:,}{suffix}" for field in ("early", "late", "peak")]
        name, trend = f"{run.text('name')}, node {run.number('node')}", "flat" if run.number("flat") else "**growing**"
        return [name, trend, f"{run.number('seconds') / 60:.0f}", *amounts]

    header = ["resource", "trend", "minutes", "second quarter", "last quarter", "peak"]
    return [figures(header, map(row, runs), labels=2)] if runs else []


def fuzzing(runs: Runs) -> list[str]:
    if not runs:
        return []
    inputs = {name: each.total("inputs") for name, each in runs.grouped("name").items()}
    fewest = min(inputs, key=inputs.__getitem__)
    failed = [f"`{name}`" for name, each in runs.grouped("name").items() if each.total("violations")]
    text = (
        f"[libFuzzer](../testing/fuzzing.md) gave {counted(runs.total('inputs'), 'input')} to "
        f"{counted(len(inputs), 'target')}, each for at least {runs.least('seconds')} s and under a memory limit. "
        f"The slowest target, `{fewest}`, got {inputs[fewest]:,}. "
    )
    return [paragraph(text + (f"**Failed**: {listed(failed)}." if failed else "No target failed."))]


def mutants(runs: Runs, all_mutants: Collection[str]) -> list[str]:
    if not runs:
        return []
    not_run = set(all_mutants) - {run.text("name") for run in runs}
    text = (
        "Each [mutant](../testing/mutants.md) is a planted bug that a test of the gate must catch. "
        f"The tests caught {runs.total('caught')} of the {len(runs)} that ran."
    )
    if not_run:
        text += f" **Not run**: {len(not_run)} of all {len(runs) + len(not_run)}."
    if missed := [f"`{run.text('name')}`" for run in runs if run.is_missed_mutant]:
        text += f" **Missed**: {listed(missed)}."
    return [paragraph(text)]


def advisories(runs: Runs) -> list[str]:
    return [
        paragraph(
            f"cargo-deny checked the Rust dependencies against {'a local copy of ' if run.number('local_copy') else ''}"
            f"the [RustSec database](https://rustsec.org) as of {run.text('newest')}. The check omits later advisories."
        )
        for run in runs
    ]


def coverage(runs: Runs) -> list[str]:
    if not runs:
        return []
    share = percent(runs.total("lines_covered"), runs.total("lines"), 1)
    least = min(runs, key=lambda run: run.number("lines_covered") / max(run.number("lines"), 1))
    least_share = percent(least.number("lines_covered"), least.number("lines"), 1)
    text = (
        f"The gate's unit and cluster tests run {share} of the product's lines, by `cargo llvm-cov`. "
        f"The least covered crate is {least.text('name')}, with {least_share}."
    )
    return [paragraph(text)]
