"""The benchmarks on emulated machines (tests/bench/emulation)."""

import io
import json
import socket
import subprocess
import sys
import tempfile
import unittest
from contextlib import ExitStack, redirect_stderr
from pathlib import Path

from tiers import HANG_SECONDS, long_tier

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "scripts/results"))
sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "bench"))

from bench_models import CLIENTS
from bench_sections import EMULATED_LOADS
from emulation import BenchmarkError, cli, report
from emulation.callers import RedisCaller, field, fields
from emulation.loads import LOADS, file_creations
from emulation.machines import Counters, Machines, Reading, compile_library
from emulation.rounds import Round, Sample, sample_of
from emulation.runner import Plan

PROGRAM = Path(__file__).resolve().parents[1] / "bench/emulate.py"
THIS, OTHER = Path("this"), Path("other")
METRICS = ["kv_proposals", "kv_redis_rounds_repeated", "kv_elections_won"]


def plan(line: str, *builds: Path) -> Plan:
    return cli.plan_of(cli.parser().parse_args(line.split()), builds or [THIS])


class Plans(unittest.TestCase):
    """The command line."""

    def test_shards_and_the_slowdown_grow_with_the_nodes_and_the_baseline_is_always_measured(self) -> None:
        default = plan("scale-out")
        self.assertEqual([(one.nodes, one.shards) for one in default.layouts], [(3, 12), (6, 24), (12, 48)])
        self.assertEqual([default.slowdown, plan("scale-out", THIS, OTHER).slowdown], [28, 56])
        self.assertEqual([one.name for one in plan("redis-shards --shards 12").layouts], ["1 shard", "12 shards"])

    def test_bad_options_are_refused_before_a_node_starts(self) -> None:
        for options in ["--loads put,nothing", "--nodes 2", "--nodes 31", "--seconds nan", "--rounds 0"]:
            with redirect_stderr(io.StringIO()):
                self.assertRaises(SystemExit, plan, f"scale-out {options}")
        self.assertRaisesRegex(BenchmarkError, "at least 2 shards", plan, "redis-shards --loads transaction")
        self.assertRaisesRegex(BenchmarkError, "--against", plan, "redis-shards", THIS, THIS)

    def test_the_default_loads_have_titles_and_cover_every_kind_of_client(self) -> None:
        self.assertEqual(set(LOADS) - set(EMULATED_LOADS), {"put", "get"})
        self.assertLessEqual({load for loads in CLIENTS.values() for load in loads}, set(plan("scale-out").loads))


class Figures(unittest.TestCase):
    """Samples and their tables."""

    def test_costs_are_those_of_all_nodes_per_operation(self) -> None:
        first = Reading(1, [Counters(0, 0, 10), Counters(0, 0, 0)])
        last = Reading(3, [Counters(3_000_000, 0, 110), Counters(1_000_000, 500_000_000, 300)])
        before, after = dict.fromkeys(METRICS, 5.0), dict(zip(METRICS, [130.0, 30, 6], strict=True))
        sample = sample_of(Round(100, 250, 7, first, last), before, after)
        self.assertEqual(sample, Sample(100, 20, 0.5, 2, 0.1, failed=7, elections=1, lost_share=0.25))
        self.assertRaisesRegex(BenchmarkError, "--seconds", sample_of, Round(0, 0, 0, first, last), before, after)
        self.assertRaisesRegex(BenchmarkError, "kv_proposals", sample_of, Round(1, 1, 0, first, last), {}, {})

    def test_each_build_has_its_own_table_with_its_failures_and_elections(self) -> None:
        both = plan("redis-shards --loads redis-mget --rounds 2", THIS, OTHER)
        samples = {
            ("redis-mget", layout): [Sample(rate, 20, 0, 2, 0, failed, elections=failed, lost_share=0)] * 2
            for layout, (rate, failed) in zip(both.layouts, [(100, 0), (60, 0), (100, 0), (30, 1)], strict=True)
        }
        this, other = (report.run_of("redis-shards", both, samples, build) for build in (THIS, OTHER))
        self.assertRegex(report.as_text(this), r"3 shards +60 +60 +0\.60 +20 ")
        self.assertNotRegex(report.as_text(this), "failed|elections")
        self.assertRegex(report.as_text(other), r"(?s)2\selections.*2 operations failed")
        self.assertRegex(report.comparison(this, other), r"redis-mget, 3 shards .* 2\.00 +better in every round")


class Callers(unittest.TestCase):
    """The protocols."""

    def connect(self) -> tuple[RedisCaller, socket.socket]:
        listener = self.enterContext(socket.create_server(("127.0.0.1", 0)))
        caller = RedisCaller(listener.getsockname(), file_creations(1))
        self.enterContext(caller.socket)
        caller.start()
        return caller, self.enterContext(listener.accept()[0])

    def test_a_stopped_client_finishes_its_file_which_counts_with_the_last_reply(self) -> None:
        caller, server = self.connect()
        caller.is_stopped = True
        queued = b"+OK\r\n" + b"+QUEUED\r\n" * 4
        for reply in [
            b"+OK\r\n",
            b"+OK\r\n",
            b"$1\r\n",
            b"a\r\n",
            b"$-1\r\n",
            queued,
            b"*4\r\n+OK\r\n:1\r\n:1\r\n:1\r\n",
        ]:
            self.assertEqual((caller.completed, caller.in_flight), (0, 1))
            server.sendall(reply)
            caller.receive()
        self.assertEqual((caller.completed, caller.in_flight), (1, 0))

    def test_an_error_an_abort_or_a_missing_key_ends_the_benchmark(self) -> None:
        for reply in [b"-ERR no\r\n", b"+OK\r\n-ERR no\r\n", b"*-1\r\n", b"$-1\r\n"]:
            caller, server = self.connect()
            server.sendall(reply)
            self.assertRaises(BenchmarkError, caller.receive)

    def test_protobuf_fields_are_found_between_varints(self) -> None:
        message = b"\x08\x90\x4e" + field(3, b"v" * 300) + b"\x10\x01" + field(9, b"")
        self.assertEqual(list(fields(message)), [(3, b"v" * 300), (9, b"")])


class SlowMotion(unittest.TestCase):
    """The preloaded library."""

    def test_a_node_pays_for_its_cpu_time_by_the_shared_clock_and_its_sends_are_counted(self) -> None:
        program = (
            "import socket, time\n"
            "one, other = socket.socketpair()\n"
            "one.send(b'the first call starts the account')\n"
            "began = time.thread_time()\n"
            "while time.thread_time() < began + 0.05: pass\n"
            "for _ in range(6): one.send(b'x')\n"
            "print(time.monotonic())"
        )
        with ExitStack() as cleanup:
            directory = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="kv-test-")))
            machines = Machines(compile_library(directory), cleanup)
            machines.slow_down(4)
            began, log = machines.now(), directory / "log"
            node = machines.start_node([sys.executable, "-I", "-S", "-c", program], log)
            self.assertEqual(node.wait(HANG_SECONDS), 0, log.read_text())
            ended, (counters,) = machines.read()
            self.assertTrue(began + 0.04 < float(log.read_text()) <= ended, (began, log.read_text(), ended))
        self.assertEqual(counters.sends, 7)
        self.assertGreaterEqual(counters.cpu_ns, 50_000_000)

    @long_tier("every load runs in slow motion, on two clusters")
    def test_every_load_completes_operations_without_failures(self) -> None:
        sizes = ["--nodes=4", "--shards-per-node=1", "--rounds=1", "--seconds=0.1", "--callers=16"]
        options = [*sizes, f"--loads={','.join(LOADS)}", "--json"]
        command = [sys.executable, "-B", str(PROGRAM), "scale-out", *options]
        done = subprocess.run(command, capture_output=True, text=True, timeout=10 * HANG_SECONDS, check=False)
        self.assertEqual(done.returncode, 0, done.stderr)
        rows = json.loads(done.stdout)["rows"]
        figures = {(row["load"], row["system"], row["measure"]): row["rounds"][0] for row in rows}
        for load in LOADS:
            for size in ["3 nodes", "4 nodes"]:
                self.assertGreater(min(figures[load, size, one] for one in ["requests", "CPU", "sends"]), 0, load)
                self.assertEqual(figures[load, size, "failed"], 0, load)
        self.assertGreater(figures["put", "3 nodes", "entries"], figures["get", "3 nodes", "entries"])
