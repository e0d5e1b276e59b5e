"""The needs of proxies, scrapers and gRPC libraries, tested without those programs. test_nginx.py has a real proxy."""

import gzip
import html
import json
import random
import re
import shutil
import subprocess
import unittest
from urllib.parse import urljoin

import grpc

from http_client import KEYS, events, fetch, ok, watch
from nodes import Node, await_catalog, cluster, kvctl, until
from ports import grpc_port, http_port
from tiers import HANG_SECONDS, long_tier, seed

PREFIX = "https://proxy.test/apps/kv"
FORGED = {"X-Forwarded-Prefix": '//other.test/"><b>', "X-Forwarded-Host": "other.test", "Forwarded": "host=other.test"}
TEXT = {"Accept": "text/plain;version=0.0.4"}
ID_BYTES_MAX = 4096


class StandardClients(unittest.TestCase):
    """On an insecure cluster of three nodes."""

    nodes: list[Node]
    node: Node

    @classmethod
    def setUpClass(cls) -> None:
        cls.nodes = cls.enterClassContext(cluster(shards=4))
        cls.node = cls.nodes[0]

    def create_keyspace(self, name: str, *options: str) -> None:
        kvctl(self.nodes, "keyspace", "create", name, *options)
        self.addCleanup(ok, self.node, f"DELETE /v1/keyspaces/{name}?confirm={name}")
        await_catalog(self.nodes)

    def test_links_and_redirects_stay_below_a_prefix_and_ignore_forwarded_headers(self) -> None:
        ok(self.node, f"PUT {KEYS}/linked", b"1")
        left = ["/", "/console", "/console/", "/docs", "/docs/", "/console/keys?prefix=", "/console/no/such/page"]
        statuses: dict[str, int] = {}
        while left:
            path = left.pop()
            if (page := path.partition("?")[0]) in statuses:
                continue
            response = fetch(self.node, f"GET {path}", headers=FORGED)
            statuses[page] = response.status
            self.assertNotIn("other.test", f"{response.headers}{response.body.decode()}")
            is_html = response.headers.get_content_type() == "text/html"
            links = re.findall(r'(?:href|src|action)="([^"#]+)', response.body.decode()) if is_html else []
            for link in links + response.headers.get_all("Location", []):
                target = urljoin(PREFIX + path, html.unescape(link))
                self.assertTrue(target.startswith(f"{PREFIX}/"), f"{path} leads to {target}")
                left.append(target.removeprefix(PREFIX))
        self.assertEqual({page for page, status in statuses.items() if status >= 400}, {"/console/no/such/page"})
        self.assertLessEqual({"/console/console.js", "/console/users", "/openapi.json"}, set(statuses))
        (server,) = ok(self.node, "GET /openapi.json")["servers"]
        self.assertEqual(urljoin(f"{PREFIX}/openapi.json", server["url"]), f"{PREFIX}/")

    def test_a_weak_etag_is_the_same_version(self) -> None:
        put = f"PUT {KEYS}/weak"
        old = "W/" + fetch(self.node, put, b"1").headers["ETag"]
        self.assertEqual(fetch(self.node, f"GET {KEYS}/weak", headers={"If-None-Match": f'W/"1", {old}'}).status, 304)
        new = f'W/"{ok(self.node, put, b"2", {"If-Match": old})["version"]}"'
        self.assertEqual(fetch(self.node, put, b"3", {"If-Match": old}).status, 412)
        self.assertEqual(fetch(self.node, put, b"3", {"If-Match": "W/"}).status, 400)
        ok(self.node, f"DELETE {KEYS}/weak", None, {"If-Match": new})

    def test_both_metric_formats_have_the_same_series(self) -> None:
        def compare() -> None:
            default, text = fetch(self.node, "GET /metrics"), fetch(self.node, "GET /metrics", headers=TEXT)
            series = [re.findall(rb"(?m)^(kv_\S+) ", response.body) for response in (default, text)]
            self.assertEqual(set(series[0]), set(series[1]))

        text = fetch(self.node, "GET /metrics", headers=TEXT)
        self.assertEqual(text.headers["Content-Type"], "text/plain; version=0.0.4; charset=utf-8")
        types = dict(re.findall(r"(?m)^# TYPE (\S+) (\S+)$", text.body.decode()))
        self.assertEqual(set(types.values()), {"counter", "gauge", "histogram"})
        for name in re.findall(r"(?m)^kv_\w+", text.body.decode()):
            self.assertTrue(name in types or types.get(name.rpartition("_")[0]) == "histogram", name)
        # A series may appear between two scrapes.
        until(compare)

    @long_tier("needs promtool")
    @unittest.skipUnless(shutil.which("promtool"), "needs promtool")
    def test_promtool_accepts_the_text_format(self) -> None:
        kvctl(self.nodes, "backup", "schedule", "create", "linted", self.node.directory / "backups")
        self.addCleanup(ok, self.node, "DELETE /v1/backup-schedules/linted")
        await_catalog(self.nodes)
        fetch(self.node, f"GET {KEYS}/failing?consistency=snapshot:1")
        for node in self.nodes:
            text = fetch(node, "GET /metrics", headers=TEXT).body
            result = subprocess.run(["promtool", "check", "metrics"], input=text, capture_output=True, check=False)
            self.assertEqual((result.returncode, result.stdout + result.stderr), (0, b""))

    def test_the_grpc_library_writes_with_gzip(self) -> None:
        # A PutRequest with the key `gzip` and 120 letters.
        request = b"\x12\x04gzip\x1a\x78" + b"v" * 120
        options = [("grpc.enable_http_proxy", 0)]
        with grpc.insecure_channel(f"{self.node.host}:{grpc_port()}", options, grpc.Compression.Gzip) as channel:
            channel.unary_unary("/kv.v1.KvService/Put", bytes, bytes)(request, timeout=HANG_SECONDS - 1)
        self.assertEqual(ok(self.node, f"GET {KEYS}/gzip")["value"], "v" * 120)

    def test_a_long_deadline_and_an_unreadable_response_encoding_do_not_fail_a_call(self) -> None:
        value = b"v" * 5000
        ok(self.node, f"PUT {KEYS}/long", value)
        # grpcio rounds 60 s up, and cannot read zstd.
        calls = [(60, ""), (86_400, ""), (HANG_SECONDS, "zstd"), (HANG_SECONDS, "gzip")]
        # Every node, so that some of the calls are forwarded.
        for node in self.nodes:
            with grpc.insecure_channel(f"{node.host}:{grpc_port()}", [("grpc.enable_http_proxy", 0)]) as channel:
                get = channel.unary_unary("/kv.v1.KvService/Get", bytes, bytes)
                for timeout, encoding in calls:
                    with self.subTest(node=node.host, timeout=timeout, encoding=encoding):
                        metadata = (("kv-response-encoding", encoding),) if encoding else ()
                        # A GetRequest with the key `long`.
                        self.assertIn(value, get(b"\x12\x04long", timeout=timeout, metadata=metadata))

    def test_rest_compresses_only_large_data_for_a_client_that_accepts_gzip(self) -> None:
        accepts = {"Accept-Encoding": "br, gzip"}
        document = json.dumps([{"id": number, "status": "paid"} for number in range(10_000)]).encode()
        for name, value in (("json", document), ("small", b"v" * 500), ("random", random.randbytes(50_000))):
            ok(self.node, f"PUT {KEYS}/encoded/{name}", value)
        for path in (f"{KEYS}/encoded/json", f"{KEYS}/encoded/json?raw=true"):
            plain, packed = (fetch(self.node, f"GET {path}", None, headers) for headers in ({}, accepts))
            self.assertEqual((packed.headers["Content-Encoding"], packed.headers["Vary"]), ("gzip", "Accept-Encoding"))
            self.assertEqual(
                (gzip.decompress(packed.body), packed.headers["ETag"]), (plain.body, plain.headers["ETag"])
            )
            self.assertLess(len(packed.body), len(plain.body) / 2)
        for path in (f"{KEYS}/encoded/small", f"{KEYS}/encoded/random?raw=true", "/v1/shards", "/v1/settings"):
            response = fetch(self.node, f"GET {path}", None, accepts)
            self.assertEqual((response.status, response.headers["Content-Encoding"]), (200, None), path)
        with watch(self.node, "prefix=encoded/", accepts) as changes:
            ok(self.node, f"PUT {KEYS}/encoded/json", document)
            self.assertEqual(next(event for event in changes if event["changes"])["changes"][0]["key"], "encoded/json")

    def watch_url(self, node: Node, keyspace: str) -> str:
        return f"http://{node.host}:{http_port()}/v1/keyspaces/{keyspace}/watch?timeout={HANG_SECONDS}s"

    def write(self, keyspace: str, keys: list[str]) -> None:
        for key in keys:
            ok(self.node, f"PUT /v1/keyspaces/{keyspace}/keys/{key}", b"1")

    def last_event(self, keyspace: str, keys: list[str]) -> tuple[str, str]:
        """Writes keys during a watch, and returns the id and the position of its last event."""
        with events(self.watch_url(self.node, keyspace)) as stream:
            seen = [next(stream)]
            self.write(keyspace, keys)
            while sum(len(data["changes"]) for _, data in seen if data) < len(keys):
                seen.append(next(stream))
        self.assertLess(max(len(event_id) for event_id, _ in seen), ID_BYTES_MAX)
        event_id, data = seen[-1]
        assert data
        self.assertGreater(len(data["position"]), ID_BYTES_MAX)
        return event_id, data["position"]

    def resume(self, node: Node, keyspace: str, event_id: str, wanted: list[str]) -> list[str]:
        """The keys that a resumed watch reports until it has reported all of `wanted`."""
        keys: list[str] = []
        with events(self.watch_url(node, keyspace), {"Last-Event-ID": event_id}) as stream:
            while not set(wanted) <= set(keys):
                next_id, data = next(stream)
                keys += [change["key"] for change in data["changes"]] if data else []
                self.assertLessEqual(len(next_id), max(len(event_id), ID_BYTES_MAX))
        return sorted(keys)

    def test_an_event_id_of_many_shards_is_short_and_resumes_exactly_on_another_node(self) -> None:
        self.create_keyspace("many", "--shards=150", "--replicas=1")
        event_id, position = self.last_event("many", [f"seen{number}" for number in range(30)])
        missed = sorted(f"missed{number}" for number in range(30))
        self.write("many", missed)
        self.assertEqual(self.resume(self.nodes[1], "many", event_id, missed), missed)
        # Earlier builds issued the position as the id.
        self.assertEqual(self.resume(self.nodes[2], "many", position, missed), missed)

    def create_long_boundaries(self, keyspace: str) -> None:
        """Three long boundaries overflow an event id as thousands of shards do."""
        suffix = random.Random(seed()).randbytes(800).hex()
        self.create_keyspace(keyspace, "--range", *(f"--split={letter}{suffix}" for letter in "bcd"))

    def test_a_position_that_fits_no_id_is_resumed_from_a_barrier_without_a_gap(self) -> None:
        self.create_long_boundaries("long")
        self.write("long", ["a-before", "e-before"])
        seen, missed = ["a1", "bz1", "cz1", "e1"], ["a2", "bz2", "cz2", "e2"]
        event_id, _ = self.last_event("long", seen)
        self.write("long", missed)
        self.assertLessEqual(set(self.resume(self.nodes[1], "long", event_id, missed)), {*seen, *missed})

    @long_tier("waits until replicas forget changes")
    def test_barriers_keep_an_id_valid_while_some_shards_are_idle(self) -> None:
        self.create_long_boundaries("aged")
        self.write("aged", ["a0", "bz0", "cz0", "e0"])
        with events(self.watch_url(self.node, "aged")) as stream:
            next(stream)
            self.write("aged", ["a1", "cz1"])
            # Two commits, then the ids of 80 quiet seconds.
            event_id, _ = [next(stream) for _ in range(10)][-1]
        self.assertLess(len(event_id), ID_BYTES_MAX)
        self.write("aged", ["a2", "e2"])
        self.assertEqual(self.resume(self.nodes[1], "aged", event_id, ["a2", "e2"]), ["a2", "e2"])
