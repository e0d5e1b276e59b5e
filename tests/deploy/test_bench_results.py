"""The renderer of benchmark results (scripts/results/bench.py), and the committed pages that it writes."""

import json
import re
import shutil
import subprocess
import sys
import tempfile
import unittest
from collections.abc import Sequence
from dataclasses import fields, replace
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "scripts/results"))

import bench
import bench_charts
import bench_models
from bench_derived import MEAN, MEAN_LOADS, WHOLE_RUN, with_derived_rows
from bench_goals import GOALS, Goal, Verdict, goal_table, judge, versus
from bench_results import Conditions, Machine, Row, Run, Runs, Source
from bench_sections import OPTIONAL, SECTIONS, UNPUBLISHED, section
from bench_summary import HEADLINE, LIMITS, SCALING, build, headline, limits, scaling
from bench_tables import Table, caption, number, render, verdict
from markdown import replace_block, significant

ROOT = Path(__file__).resolve().parents[2]
DOCS = ROOT / "docs"
TIMES = "\N{MULTIPLICATION SIGN}"


def saved() -> Runs:
    return bench.load(json.loads((DOCS / bench.RESULTS).read_bytes()))


def row(system: str, *rounds: float, load: str = "put", measure: str = "keys", unit: str = "/s") -> Row:
    return Row(load, measure, unit, system, rounds)


def without(run: Run, load: str) -> Run:
    return replace(run, rows=[one for one in run.rows if one.load != load])


class FormatTest(unittest.TestCase):
    """The format that kv-bench and the renderer share."""

    def test_the_renderer_knows_every_field_that_the_benchmark_writes(self) -> None:
        source = "".join(path.read_text() for path in (ROOT / "tests/bench/src").glob("*.rs"))
        for name, kind in {
            "Run": Run,
            "Results": Run,
            "Row": Row,
            "Conditions": Conditions,
            "Machine": Machine,
        }.items():
            (body,) = re.findall(rf"struct {name} \{{(.*?)\n\}}", source, re.DOTALL)
            written = set(re.findall(r"^    (?:pub\S* )?(\w+):", body, re.MULTILINE)) - {"results"}
            self.assertTrue(written, name)
            self.assertEqual(written - {field.name for field in fields(kind)}, set(), name)


class Pages(unittest.TestCase):
    """The saved results, and the command."""

    def test_the_committed_pages_and_charts_match_the_saved_results(self) -> None:
        for path, content in bench.files(saved(), lambda path: (DOCS / path).read_text()).items():
            self.assertEqual((DOCS / path).read_text(), content, f"{path}: run scripts/bench --render")

    def test_every_table_goal_and_headline_finds_its_rows_in_the_saved_results(self) -> None:
        runs = saved()
        for name, run in runs.items():
            wording = (SECTIONS | UNPUBLISHED)[name]
            for table in [*wording.tables, *wording.page]:
                self.assertTrue(render(run, table), f"{name}: {table}")
        for goal in GOALS:
            self.assertEqual(judge(goal, runs).is_met is None, goal.source.benchmark not in runs, goal.title)
        measured = [title for title, source, _ in HEADLINE if source.benchmark in runs]
        self.assertEqual((headline(runs) or "").count("\n| "), len(measured))
        self.assertEqual(scaling(runs).count("\n| "), sum(source.benchmark in runs for _, source, *_ in SCALING))
        self.assertEqual(len(limits(runs).splitlines()), sum(source.benchmark in runs for _, source, _ in LIMITS))

    def test_the_terminal_has_the_figures_that_the_page_omits(self) -> None:
        runs = saved()
        blocks = bench.blocks(runs)["results/benchmarks.md"]
        for name, detail in [("shards", "| mixed |"), ("expiry", "| removal |")]:
            self.assertIn(detail, section(runs[name], False))
            self.assertNotIn(detail, blocks[name] or detail)

    def test_only_the_named_block_is_replaced(self) -> None:
        page = "a\n<!-- x: written by b -->\nold\n<!-- /x -->\n<!-- y -->\nkept\n<!-- /y -->\n"
        self.assertEqual(replace_block(page, "x", r"new\1"), page.replace("old", r"new\1"))
        for broken in ["no markers", page + page]:
            self.assertRaises(ValueError, replace_block, broken, "x", "")

    def test_a_missing_marker_or_malformed_results_change_no_file(self) -> None:
        for path, old, new, reason in [
            ("results/benchmarks.md", "<!-- /redis -->", "", "results/benchmarks.md: expected one block"),
            (bench.RESULTS, '"unit"', '"units"', "do not have the format"),
            (bench.RESULTS, "[", "", "cannot render"),
        ]:
            with tempfile.TemporaryDirectory(prefix="kv-test-") as directory:
                docs, readme = Path(directory, "docs"), Path(directory, "README.md")
                shutil.copytree(DOCS, docs)
                stale = replace_block((ROOT / "README.md").read_text(), "headline", "stale")
                readme.write_text(stale)
                (docs / path).write_text((docs / path).read_text().replace(old, new, 1))
                command = [sys.executable, "-B", bench.__file__, "--render", "--publish", str(docs)]
                done = subprocess.run(command, capture_output=True, text=True, check=False)
                self.assertEqual((done.returncode, readme.read_text()), (1, stale))
                self.assertIn(reason, done.stderr)

    def test_without_results_every_block_says_so(self) -> None:
        pages = bench.files({}, lambda path: (DOCS / path).read_text())
        expected = len(SECTIONS.keys() - OPTIONAL) + 4
        self.assertEqual(pages["results/benchmarks.md"].count("-->\nNot measured.\n"), expected)

    def test_the_chart_has_a_bar_for_each_system_of_each_load(self) -> None:
        svg = bench_charts.throughput(Run("etcd", [row("kv", 90_000), row("etcd", 10_000)]))
        self.assertEqual([svg.count(f'class="{system}"') for system in ["kv", "etcd"]], [2, 2], "one is the legend")
        self.assertIn("90,000 (9.0 x)", svg)

    def test_the_growth_chart_has_a_curve_for_each_node(self) -> None:
        rows = [Row(f"node {node}", "CPU in each interval", "cores", "kv", [0.1, 0.2, 0]) for node in range(1, 6)]
        parameters = {"sample_seconds": 5, "grown_second": 5, "drained_second": 10}
        svg = bench_charts.growth(Run("growth", rows, parameters=parameters))
        self.assertEqual([svg.count(f'<polyline class="{kind}"') for kind in ["first", "added"]], [3, 2])


class Tables(unittest.TestCase):
    """Rounding, layout and captions."""

    def test_figures_have_three_significant_digits(self) -> None:
        figures = [number(value) for value in [35_590, 999.7, 0.04561, 12, 0.44, 0, -2.5]]
        self.assertEqual(figures, ["35,600", "1,000", "0.0456", "12", "0.44", "0", "-2.5"])
        self.assertEqual(significant(0.5, 2), "0.50")

    def test_one_system_stands_beside_its_baseline(self) -> None:
        latencies = [row("kv", 5, measure="p99", unit="ms"), row("etcd", 7, measure="p99", unit="ms")]
        run = Run("", [row("kv", 9000, 12.34, 2000), row("etcd", 1000), *latencies], names={"etcd": "etcd 3"})
        self.assertEqual(
            render(run, Table(["keys"], ["p99"], baseline="etcd")).splitlines()[::2],
            [
                "| load | kv: keys/s | range | etcd 3 | ratio | p99, ms |",
                "| put | 2,000 | 12.3 to 9,000 | 1,000 | 2.0 | 5 / 7 |",
            ],
        )

    def test_several_systems_stand_below_their_baseline(self) -> None:
        text = render(Run("", [row("one", 60_000), row("eight", 45_000)]), Table(["keys"], systems=(), baseline="one"))
        self.assertEqual(text.splitlines()[2:], ["| put | one | 60,000 | 1.0 |", "| put | eight | 45,000 | 0.75 |"])

    def test_a_round_that_gave_up_is_a_lower_bound_without_a_ratio(self) -> None:
        run = Run("", [row("kv", 30, 31), row("etcd", 20, 60, 60)], parameters={"limit": 60})
        text = render(run, Table(["keys"], baseline="etcd", timeout="limit"))
        self.assertEqual(text.splitlines()[2:], ["| put | 30.5 | 30 to 31 | over 60 | 20 to over 60 |"])

    def test_a_missing_baseline_has_no_columns(self) -> None:
        run, table = Run("", [row("kv", 3)]), Table(["keys"], baseline="etcd")
        self.assertEqual(render(run, table), "| load | keys/s |\n|---|--:|\n| put | 3 |")
        self.assertEqual(render(run, replace(table, needs_baseline=True)), "")

    def test_a_difference_between_builds_counts_only_if_every_round_had_it(self) -> None:
        self.assertEqual(verdict(row("kv", 9, 8), [10, 10]), "WORSE in every round")
        self.assertEqual(verdict(row("kv", 9, 8, unit="µs"), [10, 10]), "better in every round")
        for second in [10, 11]:
            self.assertEqual(verdict(row("kv", 9, second), [10, 10]), "the same within the noise")
        self.assertEqual(verdict(row("kv", 9), [10]), "", "one round proves nothing")

    def test_a_comparison_of_builds_shows_medians_their_ratio_and_the_verdict(self) -> None:
        text = section(Run("--against", [row("kv", 90, 116), row("baseline", 100, 100)]), names_build=False)
        self.assertIn("| put | keys/s | 103 | 90 to 116 | 100 | 100 | 1.03 | the same within the noise |", text)

    def test_the_terminal_gets_aligned_columns(self) -> None:
        self.assertEqual(bench.for_terminal("a\n| b | c |\n|---|--:|\n| long | 100 |"), "a\nb       c\nlong  100")

    def test_a_caption_states_rounds_flushes_and_failures(self) -> None:
        rows = [row("kv", 3, 0, 0.5, measure="flushed"), row("etcd", 7, measure="failed")]
        run = Run("x", rows, round_count=3, round_seconds=1.5, baseline_failures=["restore: `kvctl`\ntimed out"])
        text = caption(run, names_build=False).replace("\n", " ")
        for part in [
            "3 rounds of 1.5 s",
            "in 2 of kv's 3 write",
            "7 operations failed",
            "`restore: 'kvctl' timed out`",
        ]:
            self.assertIn(part, text)

    def test_a_caption_names_its_build_unless_the_top_of_the_page_does(self) -> None:
        def run(name: str, commit: str) -> Run:
            machine = Machine(commit=commit, binary_sha256=commit)
            return Run(name, machine=machine, conditions=Conditions(13, 44, 1), tolerance=5)

        runs = {one.benchmark: one for one in [run("dev", "bbb"), run("redis", "aaa"), run("shards", "aaa")]}
        blocks = bench.blocks(runs)["results/benchmarks.md"]
        self.assertRegex(build(runs) or "", r"(?s)`aaa`.*multiplied\sby\s5")
        self.assertEqual(blocks["redis"], "Measured by `redis`: one run.")
        self.assertRegex(blocks["dev"] or "", r"(?s)`bbb`.*processes\s44")

    def test_each_ratio_of_the_headline_has_the_baseline_of_its_own_benchmark(self) -> None:
        def puts(name: str, rates: dict[str, float]) -> Run:
            return Run(name, [row(system, rate, load="put-256", measure="requests") for system, rate in rates.items()])

        runs = {"etcd": puts("etcd", {"kv": 30_000, "etcd": 5000})}
        self.assertEqual(limits(runs), "")
        runs["shards"] = puts("shards", {"3 nodes, 1 shard": 60_000, "3 nodes, 256 shards": 45_000})
        self.assertIn(f"shared client | 30,000/s | etcd | 5,000/s | 6.0 {TIMES} faster |", headline(runs) or "")
        self.assertIn("45,000/s on 256 shards, and 60,000/s on one", limits(runs))

    def test_a_higher_rate_and_a_lower_time_are_faster(self) -> None:
        for load, measure, unit, figure, words in [
            ("put-256", "requests", "/s", 20, "2.0 {} faster"),
            ("put-256", "requests", "/s", 4, "2.5 {} slower"),
            ("put-1", "p50", "ms", 20, "2.0 {} slower"),
            ("put-1", "p50", "ms", 4, "2.5 {} faster"),
        ]:
            rows = [Row(load, measure, unit, "kv", [figure]), Row(load, measure, unit, "etcd", [10])]
            self.assertIn(f"| {words.format(TIMES)} |", headline({"etcd": Run("etcd", rows)}) or "")

    def test_the_headline_leads_with_separate_clients(self) -> None:
        self.assertRegex(headline(saved()) or "", r"--:\|\n\| Durable puts, separate clients \| [\d,]+/s \| etcd")

    def test_valkey_with_replicas_stands_beside_the_single_valkey(self) -> None:
        rows = [line.split(" | ") for line in (headline(saved()) or "").splitlines() if line.startswith("| Redis SET")]
        self.assertRegex("; ".join(cells[2] for cells in rows), r"^Valkey \S+ with two replicas; one Valkey \S+$")

    def test_a_comparison_renders_without_its_other_systems(self) -> None:
        runs = saved()
        for name in ["etcd", "redis", "watches", "large-data", "etcd-requests"]:
            alone = replace(runs[name], rows=[one for one in runs[name].rows if one.system == "kv"])
            self.assertIn("| ratio |", section(runs[name], False), name)
            self.assertNotIn("| ratio |", section(alone, False), name)
            bench.files({**runs, name: alone}, lambda path: (DOCS / path).read_text())

    def test_large_data_shows_the_other_build_beside_each_ratio(self) -> None:
        rates = {"kv": 90, "baseline": 30}
        rows = [row(system, rate, load="small values: load", measure="rate") for system, rate in rates.items()]
        text = section(Run("large-data", rows, names={"baseline": "release 1"}), False)
        self.assertIn("| release 1 | ratio |", text)
        self.assertIn("| small values: load | 90 | 30 | 3.0 |", text)

    def test_the_largest_run_shows_its_worst_interval_even_if_the_phase_failed(self) -> None:
        rows = [row("get", 5, 70, 9, load="load", measure="p99 in each interval", unit="ms")]
        run = with_derived_rows(Run("large", rows, failures=["load: no space"]))
        self.assertIn("| load | get | 70 |", section(run, False))

    def test_a_failure_of_the_largest_run_replaces_its_claims(self) -> None:
        runs = saved()
        self.assertIn("**Passed:**", section(runs["large"], True))
        failed = replace(runs["large"], failures=["backup: no space"])
        self.assertIn("**Failed:** `backup: no space`", section(failed, True))
        self.assertNotIn("Passed", section(failed, True))
        self.assertRegex(scaling({**runs, "large": failed}), r"\*\*failed\*\*")
        self.assertIn("repaired and verified", " ".join(scaling(runs).split()))
        self.assertNotIn("repaired and verified", " ".join(scaling({**runs, "large": failed}).split()))
        self.assertEqual(with_derived_rows(failed).rounds(WHOLE_RUN, "failed checks"), [1])

    def test_the_readme_claims_the_hundred_million_keys_unless_their_run_failed(self) -> None:
        runs = saved()
        self.assertIn("served and verified", " ".join(scaling(runs).split()))
        failed = replace(runs["hundred-million"], failures=["a key is missing"])
        text = " ".join(scaling({**runs, "hundred-million": failed}).split())
        self.assertIn("**failed**", text)
        self.assertNotIn("served and verified", text)

    def test_the_readme_names_the_large_etcd_store_unless_its_run_failed(self) -> None:
        runs = saved()
        self.assertIn("#a-large-store", scaling(runs))
        failed = replace(runs["etcd-large"], failures=["an object is missing"])
        self.assertNotIn("#a-large-store", scaling({**runs, "etcd-large": failed}))


class Goals(unittest.TestCase):
    """Verdicts."""

    SOURCE = Source("b", "put", "keys")

    def verdict(self, goal: Goal, *rows: Row, **parameters: float) -> Verdict:
        return judge(goal, {"b": Run("b", rows, parameters=parameters)})

    def test_a_ratio_compares_medians_and_needs_both_sides(self) -> None:
        goal = versus("", self.SOURCE, "etcd", at_least=8)
        verdict = self.verdict(goal, row("kv", 8000, 8000, 90_000), row("etcd", 1000, 1, 1000))
        self.assertEqual(verdict, Verdict("at least 8", "8.00", "8 to 8,000", "8,000 / 1,000/s", True))
        self.assertIs(self.verdict(goal, row("kv", 7999), row("etcd", 1000)).is_met, False)
        self.assertIsNone(self.verdict(goal, row("kv", 8000)).is_met)
        self.assertIsNone(self.verdict(goal, row("etcd", 1)).is_met)

    def test_one_round_above_a_limit_misses_its_goal(self) -> None:
        goal, rounds = Goal("", self.SOURCE, at_most=2), row("kv", 1, 3, 1.5)
        self.assertIs(self.verdict(goal, rounds).is_met, False)
        self.assertIs(self.verdict(replace(goal, judges_median=True), rounds).is_met, True)
        self.assertIs(self.verdict(replace(goal, at_most="budget"), rounds, budget=3).is_met, True)
        self.assertIsNone(self.verdict(replace(goal, needs=("size", 10)), rounds, size=9).is_met)

    def test_a_failed_operation_on_either_side_misses_the_goal(self) -> None:
        goal = versus("", self.SOURCE, "etcd", at_least=1)
        for system in ["kv", "etcd"]:
            verdict = self.verdict(goal, row("kv", 9), row("etcd", 1), row(system, 0, 1, measure="failed"))
            self.assertEqual((verdict.measured, verdict.is_met), ("9.00, with 1 failed", False))

    def test_rounded_figures_cannot_meet_a_goal_narrowly(self) -> None:
        goal, rows = versus("", self.SOURCE, "etcd", at_most=0.5), [row("kv", 255), row("etcd", 511)]
        self.assertEqual([self.verdict(goal, *rows, rounded=flag).is_met for flag in [0, 1]], [True, False])

    def test_the_goals_are_counted_above_their_table(self) -> None:
        runs = {"memory": Run("memory", [row("kv", 40, load="no data", measure="memory")])}
        counted = sum(goal.source.benchmark not in OPTIONAL for goal in GOALS)
        self.assertIn(f"1 are met, 0 are missed, and {counted - 1} are not measured", goal_table(runs))
        self.assertEqual(goal_table(runs, only_measured=True).count("\n| "), 2)
        self.assertNotIn("| met |", goal_table(runs))


def overload(completed: Sequence[float], slow_seconds: int = 0, failures_at: int = -1, capacity: float = 100) -> Run:
    """Has these completions per window at a target of 10. After the drop, puts are slow for `slow_seconds`."""
    rows = []
    for phase, (target, offered, done) in enumerate(
        [(0.5, 50, [50.0] * 5), (10, 1000, [rate for rate in completed for _ in range(5)]), (0.5, 50, [50.0] * 12)]
    ):
        seconds = range(len(done))
        measures: dict[str, Sequence[float]] = {
            "target": [target],
            "p99": [10],
            "offered in each second": [offered] * len(done),
            "completed in each second": done,
            "failures in each second": [phase == 2 and second == failures_at for second in seconds],
            "p99 in each second": [21 if phase == 2 and second < slow_seconds else 10 for second in seconds],
        }
        rows += [row("kv", *rounds, load=f"phase {phase}", measure=name) for name, rounds in measures.items()]
    return with_derived_rows(Run("overload", rows, parameters={"capacity": capacity}))


class Overload(unittest.TestCase):
    """The figures that follow from the seconds of the overload benchmark."""

    def test_throughput_is_compared_with_the_peak_before_it(self) -> None:
        shares = [overload(rates).rounds(WHOLE_RUN, "share of the peak") for rates in [[50, 100, 80], [0, 0, 0]]]
        self.assertEqual(shares, [[0.8], [0]])
        self.assertNotIn("**missed**", goal_table({"overload": overload([50, 100, 80], 5)}))
        self.assertIn("| 0.79 | | | **missed** |", goal_table({"overload": overload([100, 79, 100])}))

    def test_recovery_needs_a_whole_window_without_slow_or_failed_puts(self) -> None:
        self.assertIn("| 6 s | | | **missed** |", goal_table({"overload": overload([100], 6)}))
        self.assertIn("| never | | | **missed** |", goal_table({"overload": overload([100], 8)}))
        self.assertEqual(overload([100], failures_at=3).rounds(WHOLE_RUN, "recovery"), [4])

    def test_a_generator_that_falls_behind_misses_a_goal(self) -> None:
        self.assertIn("| 0.909 | | | **missed** |", goal_table({"overload": overload([100], capacity=110)}))


def scale_out(ratios: dict[str, float], measure: str = "requests") -> Run:
    """Each load has the figure 100 on three nodes, and this multiple of it on twelve."""
    rows = [
        row(size, 100 * factor, load=load, measure=measure)
        for load, ratio in ratios.items()
        for size, factor in [("3 nodes", 1), ("12 nodes", ratio)]
    ]
    return with_derived_rows(Run("scale-out", rows))


class ScaleOut(unittest.TestCase):
    """The gains from more nodes."""

    GAINS = dict.fromkeys(MEAN_LOADS, 3.0) | {"put": 6, "redis-get": 1.5, "redis-set-leader": 40}

    def test_the_geometric_mean_covers_exactly_its_loads(self) -> None:
        self.assertIn("| geometric mean | 12 nodes | 300 | 3.0 |", section(scale_out(self.GAINS), False))
        self.assertNotIn(MEAN, section(scale_out({"put": 3}), False))

    def test_one_load_misses_its_goal_although_the_mean_is_met(self) -> None:
        lines = goal_table({"scale-out": scale_out(self.GAINS | {"get": 3.1})}, only_measured=True).splitlines()
        self.assertEqual(
            [line.split(" | ")[0] for line in lines if "**missed**" in line], ["| Redis GET: 12 nodes / 3"]
        )

    def test_the_page_shows_a_chart_with_a_bar_for_each_load_and_the_mean(self) -> None:
        files = bench.files({"scale-out": scale_out(self.GAINS)}, lambda path: (DOCS / path).read_text())
        self.assertIn("(../images/scale-out.svg)", files["results/benchmarks.md"])
        svg = files["images/scale-out.svg"]
        self.assertEqual(svg.count('<rect class="largest"'), len(self.GAINS) + 2, "one is the legend")
        self.assertIn(">1.5 x<", svg)


class ManyKeys(unittest.TestCase):
    """The benchmarks that the manual omits until they have been published."""

    def pages(self, *runs: Run) -> dict[str, str]:
        others = {name: run for name, run in saved().items() if name not in OPTIONAL}
        added = {run.benchmark: with_derived_rows(run) for run in runs}
        return bench.files(others | added, lambda path: (DOCS / path).read_text())

    def test_the_manual_has_no_heading_or_goal_of_an_unpublished_run(self) -> None:
        pages = self.pages()
        for name in OPTIONAL:
            self.assertIn(f"-->\n\n<!-- /{name} -->", pages["results/benchmarks.md"])
        self.assertNotIn("slow disk: delete", pages["internals/benchmarking.md"])
        self.assertNotIn("#many-keys-on-three-nodes", pages["../README.md"])

    def test_each_operation_and_cost_stands_beside_its_baseline(self) -> None:
        rates = {"slow disk": {"get": 20_000, "delete": 2000}, "YCSB A": {"kv": 9000, "kvrocks": 6000}}
        rows = [row(name, rate, load=load, measure="requests") for load in rates for name, rate in rates[load].items()]
        rows += [Row("queue", "CPU", "µs", name, [cost]) for name, cost in {"baseline": 50, "kv": 75}.items()]
        pages = self.pages(Run("many-keys", rows))
        for part in [
            "\n## Many small keys\n",
            "| slow disk | delete | 2,000 | 0.10 |",
            "at first | CPU, µs | 75 | 50 | 1.5 |",
            "| YCSB A | kv through gRPC | 9,000 | 1.5 |",
        ]:
            self.assertIn(part, pages["results/benchmarks.md"])
        self.assertRegex(pages["internals/benchmarking.md"], r"slow disk: delete / get .* \*\*missed")

    def test_the_readme_states_the_number_of_keys_and_any_failure(self) -> None:
        run = Run("hundred-million", parameters={"keys": 1e8, "budget_mib": 1024})
        pages = self.pages(run)
        self.assertRegex(pages["../README.md"], r"verified\s\[100,000,000\skeys\]\(\S+#many-keys-on-three-nodes\)")
        self.assertIn("\n## Many keys on three nodes\n", pages["results/benchmarks.md"])
        failed = self.pages(replace(run, failures=["backup: no space"]))
        self.assertRegex(failed["../README.md"], r"100,000,000\skeys\]\S+\s\*\*failed")


class Models(unittest.TestCase):
    """The sizing models."""

    @staticmethod
    def bulk(name: str, mib: float, cpu_seconds: float, rate: float) -> Run:
        rows = [row("kv", cpu_seconds, load=load, measure="CPU") for load in ["load", "remaining compactions"]]
        rows += [row("kv", rate, load="replacing a node", measure="rate"), row("kv", 100, load="get", measure="CPU")]
        return Run(name, rows, parameters={"data_mib": mib})

    @staticmethod
    def costs(name: str, put_us: dict[str, float]) -> Run:
        rows = [row(system, cost, load="put-256", measure="CPU") for system, cost in put_us.items()]
        return Run(name, rows + [row(system, 10, load="get-256", measure="CPU") for system in put_us])

    def test_throughput_follows_from_the_measured_costs(self) -> None:
        shards = self.costs("shards", {"3 nodes, 8 shards": 20, "3 nodes, 256 shards": 70})
        runs = {"shards": shards, "on-disk": self.bulk("on-disk", 1000, 50, 100)}
        self.assertIsNone(bench_models.throughput(runs), "an input is missing")
        runs["scale-out"] = scale_out({"put": 4, "get": 0.9}, "CPU")
        text = bench_models.throughput(runs) or ""
        self.assertIn("| 3 nodes of 4 cores | computed | 300,000 | 86,000 | 600,000 | 60,000 | 120 |", text)
        self.assertIn("| 9 nodes of 8 cores | computed | 600,000 | 170,000 | 3,600,000 |", text)
        self.assertIn("| 100 nodes of 16 cores | computed | 5,000,000 |", text, "the factor is that of 24 nodes")

    def test_a_kind_of_client_has_the_node_factor_of_its_costliest_load(self) -> None:
        factors = {load: 1.5 for loads in bench_models.CLIENTS.values() for load in loads} | {"redis-get": 2.76}
        run = scale_out(factors, "CPU")
        page = bench.files({"scale-out": run}, lambda path: (DOCS / path).read_text())["sizing.md"]
        self.assertIn("| Redis, to any node | 2.8 |", page)
        self.assertIsNone(bench_models.node_factors({"scale-out": without(run, "get")}))

    def test_kvctl_capacity_has_the_node_factors_of_the_manual(self) -> None:
        path = "kv-client/view/src/capacity/node_factor.rs"
        source, page = (ROOT / path).read_text().partition("#[cfg(test)]")[0], (DOCS / "sizing.md").read_text()
        published = [re.findall(rf"\| {re.escape(client)} \| (\S+) \|", page)[0] for client in bench_models.CLIENTS]
        self.assertEqual(re.findall(r"on_twelve: ([\d.]+)", source), published, f"copy the manual's factors to {path}")

    def test_the_largest_run_provides_the_bulk_costs_unless_its_replacement_failed(self) -> None:
        large, on_disk = self.bulk("large", 8000, 100, 200), self.bulk("on-disk", 1000, 50, 100)
        for run, expected in [(large, (25_000, 200)), (without(large, "replacing a node"), (50_000, 100))]:
            costs = bench_models.bulk_costs({"large": run, "on-disk": on_disk})
            self.assertEqual(costs and (costs.load_us_per_mib, costs.replace_mib_per_second), expected)

    def test_repair_is_shared_by_the_other_nodes(self) -> None:
        text = bench_models.storage({"on-disk": self.bulk("on-disk", 1000, 50, 100)}) or ""
        self.assertIn("| 1 TB on 3 nodes | computed | 1 | 2.6 | 2.6 | 8.3 |", text)
        self.assertIn("| 50 TB on 100 nodes | computed | 1.5 | 4 | 0.13 | 12 |", text)
