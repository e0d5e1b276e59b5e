"""Settings that change while nodes run, and the traces and records that they switch on."""

import time
import unittest
from concurrent.futures import ThreadPoolExecutor

from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest
from opentelemetry.proto.trace.v1.trace_pb2 import Span

from http_client import KEYS, collector, complete_report, fetch, ok
from nodes import Node, await_catalog, cluster, kvctl, load, until


class Settings(unittest.TestCase):
    """On four nodes."""

    nodes: list[Node]

    @classmethod
    def setUpClass(cls) -> None:
        cls.nodes = cls.enterClassContext(cluster("--slow-request=1m", size=4, shards=4))

    def setUp(self) -> None:
        """Waits until no node uses a setting that an earlier test has reset."""
        await_catalog(self.nodes)

    def change(self, name: str, value: str) -> None:
        kvctl(self.nodes, "settings", "set", f"{name}={value}")
        self.addCleanup(until, lambda: kvctl(self.nodes, "settings", "reset", name))

    def test_a_change_and_its_reset_reach_every_node_including_one_that_was_down(self) -> None:
        def values() -> set[str]:
            return {kvctl([node], "settings", "get", "slow_request").strip() for node in self.nodes}

        self.assertIn("1m -> 0s", kvctl(self.nodes, "settings", "set", "slow_request", "0s", "--dry-run"))
        self.assertEqual((values(), ok(self.nodes[0], "GET /v1/requests")["requests"]), ({"1m"}, []))
        self.assertRegex(kvctl(self.nodes, "slow"), r"\(1m\)\n.*--recent")
        number = ok(self.nodes[1], "GET /v1/node")["node"]
        self.assertIn(f"settings of node {number}", kvctl(self.nodes[1:2], "settings", "list", "--all"))
        self.nodes[3].stop()
        until(lambda: self.change("slow_request", "0s"))
        self.nodes[3].start()
        self.nodes[3].await_probes()
        until(lambda: self.assertEqual(values(), {"0s"}))
        self.assertEqual(kvctl(self.nodes, "settings", "set", "slow_request=0s"), "slow_request is 0s already\n")
        name = fetch(self.nodes[3], f"GET {KEYS}/greeting").headers["X-Request-Id"]
        until(lambda: self.assertIn(name, kvctl(self.nodes, "slow")))
        self.doCleanups()
        until(lambda: self.assertEqual(values(), {"1m"}))

    def test_the_log_level_and_the_request_limit_change_at_runtime(self) -> None:
        node = self.nodes[0]
        log = node.directory / f"{node.host}.log"
        self.assertNotIn("DEBUG", log.read_text())
        self.change("log", "debug")
        until(lambda: self.assertIn("DEBUG", log.read_text()))
        self.doCleanups()
        self.change("requests_max", "1")
        with ThreadPoolExecutor(16) as threads:
            until(
                lambda: self.assertIn(
                    429, list(threads.map(lambda _: fetch(node, f"PUT {KEYS}/k", b"").status, range(64)))
                )
            )

    def test_the_controller_uses_a_changed_setting(self) -> None:
        gone = ok(self.nodes[1], "GET /v1/node")["node"]

        def holders() -> set[int]:
            return {one["node"] for shard in ok(self.nodes[0], "GET /v1/shards")["shards"] for one in shard["replicas"]}

        self.assertIn(gone, holders())
        self.change("node_silence_max", "2s")
        self.nodes[1].stop()
        until(lambda: self.assertNotIn(gone, holders()))
        self.nodes[1].start()
        self.nodes[1].await_probes()

    def test_spans_link_the_callers_trace_to_the_apply_stage(self) -> None:
        spans: list[Span] = []

        def take(request: bytes) -> None:
            for one in ExportTraceServiceRequest.FromString(request).resource_spans:
                assert one.resource.attributes[0].value.string_value == "kv-node"
                spans.extend([span for scope in one.scope_spans for span in scope.spans])

        self.change("otlp_endpoint", self.enterContext(collector(take)))
        started_at, trace, parent = time.time_ns(), "4b" * 15 + "01", "0102030405060708"

        def write() -> None:
            ok(self.nodes[0], f"PUT {KEYS}/k", b"", {"traceparent": f"00-{'77' * 16}-{parent}-00"})
            ok(self.nodes[0], f"PUT {KEYS}/k", b"", {"traceparent": f"00-{trace}-{parent}-01"})
            self.assertIn("apply", [span.name for span in spans])

        until(write)
        self.assertEqual({span.trace_id.hex() for span in spans}, {trace})
        applied = next(span for span in spans if span.name == "apply")
        (put,) = [span for span in spans if span.span_id == applied.parent_span_id]
        stages = [span for span in spans if span.parent_span_id == put.span_id]
        self.assertEqual((put.name, put.parent_span_id.hex(), put.kind), ("put", parent, Span.SPAN_KIND_SERVER))
        self.assertEqual([span.name for span in stages], ["queue", "commit", "apply", "answer"])
        self.assertTrue(started_at < put.start_time_unix_nano < stages[-1].end_time_unix_nano == put.end_time_unix_nano)
        self.change("trace_one_in", "10")
        await_catalog(self.nodes)

        def sample() -> None:
            load(self.nodes)
            self.assertGreater(len({span.trace_id for span in spans}), 10)

        until(sample)
        latest = complete_report(self.nodes, "slow", "--recent")["requests"][0]
        self.assertIn(f"This {latest['call']} took", complete_report(self.nodes, "explain", latest["id"])["summary"])
