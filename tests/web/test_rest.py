"""REST against real nodes."""

import json
import os
import secrets
import socket
import subprocess
import sys
import unittest
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path

from http_client import KEYS, Json, complete_report, fetch, ok, watch
from nodes import Node, await_catalog, cluster, kvctl, until
from ports import http_port
from tiers import choose, long_tier, seed

SPACE = "/v1/keyspaces/default"
YIELDS_MAX = 10


class Rest(unittest.TestCase):
    """On an insecure cluster of three nodes."""

    nodes: list[Node]
    node: Node

    @classmethod
    def setUpClass(cls) -> None:
        cls.nodes = cls.enterClassContext(cluster("--http-hosts=kv.test", "--connections-max=300", shards=4))
        cls.node = cls.nodes[0]

    def test_responses_equal_the_json_output_of_kvctl(self) -> None:
        ok(self.node, f"PUT {KEYS}/same", b"\xff")
        ok(self.node, "POST /v1/roles", {"name": "app", "grants": ["read,write:default:app/"]})
        await_catalog(self.nodes)
        for path, command in {
            f"{KEYS}/same": "get same",
            f"{KEYS}?prefix=same": "scan --prefix same",
            "/v1/keyspaces": "keyspace list",
            "/v1/roles": "role list",
            "/v1/whoami": "whoami",
        }.items():
            self.assertEqual(
                ok(self.node, f"GET {path}"), json.loads(kvctl(self.nodes, "-o", "json", *command.split()))
            )

    def test_any_bytes_are_keys_and_values(self) -> None:
        for key, value in {"a/b+c%20d/": b"", "%FF%00": bytes(range(256)) * 4096, "%C3%A4": b"\r\n"}.items():
            ok(self.node, f"PUT {KEYS}/{key}?ttl=1h", value)
            self.assertEqual(fetch(self.nodes[1], f"GET {KEYS}/{key}?raw").body, value)
            self.assertIn(ok(self.node, f"GET {KEYS}/{key}")["ttl_ms"] // 600_000, (5, 6))
        self.assertEqual(ok(self.node, f"GET {KEYS}?prefix=%FF&keys_only")["entries"][0]["key_base64"], "/wA=")
        self.assertEqual(ok(self.node, f"DELETE {KEYS}/a%2Fb%2Bc%20d%2F")["deleted"][0]["existed"], True)

    def test_a_write_can_be_conditional_on_an_etag(self) -> None:
        put, new = f"PUT {KEYS}/tagged", {"If-None-Match": "*"}
        tag = fetch(self.node, put, b"1", new).headers["ETag"]
        self.assertEqual(fetch(self.node, f"GET {KEYS}/tagged", headers={"If-None-Match": tag}).status, 304)
        ok(self.node, put, {"value": "2"}, {"If-Match": tag})
        for line, body, headers in [
            (put, b"3", new),
            (put, b"3", {"If-Match": tag}),
            (f"DELETE {KEYS}/tagged", None, {"If-Match": tag}),
        ]:
            refused = fetch(self.node, line, body, headers)
            self.assertEqual((refused.status, refused.json["current"]["value"]), (412, "2"))

    def test_an_idempotency_key_deduplicates_a_retry_on_any_node_but_not_a_different_write(self) -> None:
        writes: dict[str, Json] = {
            f"PUT {KEYS}/once0": {"value": "first"},
            f"POST {SPACE}/batch": {"operations": [{"key": f"once{n}", "value": "first"} for n in range(9)]},
        }
        client, sequence = f"test{secrets.token_hex(4)}", 1
        for line, body in writes.items():
            while True:
                key = {"Idempotency-Key": f"{client}-{sequence}"}
                response = fetch(self.node, line, body, key)
                if response.json.get("reason") != "YIELDED" or sequence == YIELDS_MAX:
                    break
                # On a restless cluster, a split or merge can abort the batch. It is then sent under a new sequence.
                self.assertEqual(ok(self.node, f"GET {KEYS}/once0")["value"], "later")
                sequence += 1
            self.assertEqual(response.status, 200, response.body)
            first = response.json
            self.assertEqual(ok(self.node, f"GET {KEYS}/once0")["value"], "first")
            ok(self.node, f"PUT {KEYS}/once0", b"later")
            self.assertEqual(ok(self.nodes[2], line, body, key), first)
            self.assertEqual(ok(self.node, f"GET {KEYS}/once0")["value"], "later")

    def test_batches_pages_and_snapshots_span_shards(self) -> None:
        keys = [f"page{n:02}" for n in range(50)]
        ok(self.node, f"POST {SPACE}/batch", {"operations": [{"key": key, "value": "old"} for key in keys]})
        then = "snapshot:" + ok(self.node, f"POST {SPACE}/snapshots")["snapshot"]
        either = {"conditions": [{"key": keys[0], "exists": False}], "otherwise": [{"op": "del", "key": keys[1]}]}
        self.assertEqual(ok(self.node, f"POST {SPACE}/txn", either)["deleted"], 1)
        read = ok(self.node, f"POST {SPACE}/batch-get", {"keys": keys, "consistency": then})
        self.assertEqual([entry["key"] for entry in read["entries"]], keys)
        found, cursor = [], ""
        while cursor is not None:
            page = ok(self.node, f"GET {KEYS}?prefix=page&limit=7&cursor={cursor}")
            found += [entry["key"] for entry in page["entries"]]
            cursor = page["cursor"]
        self.assertEqual(sorted(found), keys[:1] + keys[2:])

    def test_a_watch_resumes_on_another_node_after_any_event(self) -> None:
        keys = [f"seen{n:02}" for n in range(20)]
        with watch(self.node, "prefix=seen&limit=1") as events:
            for key in keys:
                ok(self.node, f"PUT {KEYS}/{key}", b"")
            received = list(events)
        for turn in range(19):
            with watch(
                self.nodes[turn % 3], "prefix=seen&limit=1", {"Last-Event-ID": received[-1]["position"]}
            ) as events:
                received += events
        self.assertEqual(sorted(change["key"] for event in received for change in event["changes"]), keys)

    def test_probes_succeed_when_clients_reach_the_connection_limit(self) -> None:
        with ExitStack() as watches:
            with self.assertRaisesRegex(AssertionError, "connections_max"):
                for _ in range(301):
                    watches.enter_context(watch(self.node, "key=idle"))
            self.assertEqual(fetch(self.node, "GET /livez").status, 200)
        until(lambda: self.assertIn(b"\nkv_watches 0\n", fetch(self.node, "GET /metrics").body))

    def test_invalid_and_cross_origin_requests_get_a_reason_and_change_nothing(self) -> None:
        put, as_json = f"PUT {KEYS}/greeting", {"Content-Type": "application/json"}
        cases: list[tuple[str, Json | bytes | None, dict[str, str], int, str]] = [
            (put, b"x", {"Origin": "http://other.test"}, 403, "cross-origin"),
            (put, b"x", {"Host": "other.test:7101"}, 403, "http_hosts"),
            ("GET /console/keys?prefix=", None, {"Host": "other.test"}, 403, "http_hosts"),
            (put, b"x", {"Content-Type": "text/plain"}, 415, "octet-stream"),
            (put, None, {}, 400, "value: is required"),
            (put, {"value": "x", "tll": "1s"}, {}, 400, "unknown field `tll`"),
            (put, '{"value": "x"}'.encode("utf-16"), as_json, 400, "UTF-16"),
            (put, b'{"value": [' + b"0," * 200_000 + b"0]}", as_json, 413, "items"),
            (put, bytes(2**20 + 1), {}, 413, "the limit is 1048576"),
            (put, b"x", {"If-Match": ""}, 400, "If-Match"),
            (put, b"x", {"Idempotency-Key": "abc"}, 400, "CLIENT-SEQUENCE"),
            (f"{put}?ttl=5", b"x", {}, 400, "is not a duration"),
            (f"{put}?ttl=30M", b"x", {}, 400, "minutes or months"),
            (f"{put}?ttl=0s", b"x", {}, 400, "ttl: must be between 1ms and 100 years"),
            (put, {"value": {"name": "Ada"}}, {}, 400, "raw bytes"),
            (f"{put}?dry_run", b"x", {}, 400, "nothing was done"),
            (
                f"POST {SPACE}/batch",
                {"operations": [{"op": "del", "key": "greeting"}]},
                {"If-Match": "1"},
                400,
                "not supported by this route",
            ),
            (f"DELETE {SPACE}", None, {}, 400, "confirm"),
            (f"DELETE {SPACE}?confirm=default&dryrun", None, {}, 400, "dryrun"),
            (f"POST {KEYS}/greeting", None, {}, 405, "GET, PUT, DELETE"),
        ]
        for line, body, headers, status, message in cases:
            response = fetch(self.node, line, body, headers)
            self.assertEqual((response.status, response.json["outcome"]), (status, "NOT_APPLIED"), response.body)
            self.assertIn(message, response.json["detail"])
        self.assertTrue(ok(self.node, f"DELETE {SPACE}?confirm=default&dry_run")["dry_run"])
        self.assertEqual(ok(self.node, f"GET {KEYS}/greeting", headers={"Host": "kv.test"})["value"], "hello")

    def test_a_forwarded_request_is_one_request(self) -> None:
        for node in self.nodes:
            name = fetch(node, f"PUT {KEYS}/forwarded", b"").headers["X-Request-Id"]
            self.assertRegex(complete_report(self.nodes, "explain", name)["summary"], "^This put took")
            listed = complete_report(self.nodes, "slow", "--recent")["requests"]
            self.assertEqual([one["outcome"] for one in listed if one["id"] == name].count("ok"), 1)

    def test_a_wait_for_an_election_is_one_slow_request(self) -> None:
        # With fast failover, the election would be too short for a slow request.
        kvctl(self.nodes, "keyspace", "create", "leased", "--shards=1", "--fast-failover=off")
        put = "PUT /v1/keyspaces/leased/keys/elected?timeout=60s"

        def wait_for_one() -> None:
            name = fetch(self.node, put, b"").headers["X-Request-Id"]
            served = json.loads(kvctl(self.nodes, "-o", "json", "explain", name))["requests"][-1]
            (leader,) = [node for node in self.nodes if ok(node, "GET /v1/node")["node"] == served["node"]]
            leader.kill()
            try:
                other = next(node for node in self.nodes if node is not leader)
                name = fetch(other, put, b"").headers["X-Request-Id"]
                message, listed = kvctl([other], "explain", name), ok(other, "GET /v1/requests?limit=1000")["requests"]
            finally:
                leader.start()
                leader.await_probes()
            self.assertRegex(message, r"^This put took \S+, \S+ of it waiting for a leader")
            self.assertEqual([one["outcome"] for one in listed if one["id"] == name], ["ok"])

        until(wait_for_one)

    def test_the_attempts_without_a_quorum_are_one_slow_request(self) -> None:
        def retried(node: Node) -> set[str]:
            listed = ok(node, "GET /v1/requests?limit=1000")["requests"]
            return {one["id"] for one in listed if [stage["name"] for stage in one["stages"]] == ["attempts"]}

        def wait_for_one() -> None:
            name = fetch(self.node, f"PUT {KEYS}/elected?timeout=60s", b"").headers["X-Request-Id"]
            served = json.loads(kvctl(self.nodes, "-o", "json", "explain", name))["requests"][-1]
            other = next(node for node in self.nodes if ok(node, "GET /v1/node")["node"] != served["node"])
            killed = [node for node in self.nodes if node is not other]
            before = retried(other)
            for node in killed:
                node.kill()
            with ThreadPoolExecutor() as pool:
                put = pool.submit(fetch, other, f"PUT {KEYS}/elected?timeout=60s", b"")
                until(lambda: self.assertTrue(retried(other) - before))
                for node in killed:
                    node.start()
                for node in killed:
                    node.await_probes()
            name = put.result().headers["X-Request-Id"]
            message, listed = kvctl([other], "explain", name), ok(other, "GET /v1/requests?limit=1000")["requests"]
            self.assertRegex(message, r"^This put took \S+ in \d+ attempts, \S+ of it waiting for a leader")
            own = [(one["outcome"], one["stages"][0]["name"]) for one in listed if one["id"] == name]
            self.assertEqual(own, [("ok", "attempts")])

        until(wait_for_one)

    @long_tier("on slow nodes, a snapshot beside eight writers can take longer than the longest timeout")
    def test_no_increment_is_lost_or_duplicated_while_leaders_are_killed(self) -> None:
        counted = [0] * 8

        def await_counting() -> None:
            before = counted.copy()
            until(lambda: self.assertTrue(all(now > then for now, then in zip(counted, before, strict=True)), counted))

        def kill_in_turn() -> None:
            for node in self.nodes[1:]:
                node.kill()
                ok(self.node, f"POST {SPACE}/snapshots?timeout=60s")
                await_counting()
                node.start()
                node.await_probes()

        def count(number: int) -> None:
            # A write that was applied twice would fail its own condition.
            keys, value = [f"count{number}-{n}" for n in range(1 + number % 2 * 3)], 0
            while not killing.done():
                conditions = [{"key": key, "value": str(value)} for key in keys if value]
                value += 1
                operations = [{"key": key, "value": str(value)} for key in keys]
                ok(self.node, f"POST {SPACE}/batch?timeout=60s", {"conditions": conditions, "operations": operations})
                counted[number] = value

        with ThreadPoolExecutor(9) as threads:
            killing = threads.submit(kill_in_turn)
            list(threads.map(count, range(len(counted))))
            killing.result()


class StalledClients(unittest.TestCase):
    """Clients that stop reading or sending hold all the memory for HTTP bodies."""

    def stall(self, node: Node, request: bytes) -> socket.socket:
        connection = self.enterContext(socket.create_connection((node.host, http_port())))
        connection.settimeout(1)
        # The node stops reading once it has no memory for the request.
        with suppress(TimeoutError):
            connection.sendall(request)
        return connection

    @long_tier("fills the node's memory for responses")
    def test_a_read_that_waits_for_memory_counts_once_toward_a_rate_limit(self) -> None:
        with cluster("--memory-budget=128MiB", size=1, shards=1) as (node,), ThreadPoolExecutor() as pool:
            kvctl([node], "tenant", "create", "shop")
            kvctl([node], "keyspace", "create", "shop", "--tenant=shop", "--shards=1")
            path = "/v1/keyspaces/shop/keys/k"
            ok(node, f"PUT {path}", bytes(1 << 20))
            get = f"GET {path}?raw&timeout=60s"
            stalled = [
                self.stall(node, f"{get} HTTP/1.1\r\nHost: {node.host}\r\n\r\n".encode() * 16) for _ in range(20)
            ]

            def check_memory_is_full() -> None:
                self.assertEqual(fetch(node, f"GET {path}?raw&timeout=500ms").status, 429)

            until(check_memory_is_full)
            waiting = [pool.submit(fetch, node, get) for _ in range(4)]
            check_memory_is_full()
            kvctl([node], "tenant", "update", "shop", "--ops=1")
            for connection in stalled:
                connection.close()
            self.assertEqual([read.result().status for read in waiting], [200] * 4)

    @long_tier("outlasts the ten seconds after which a client counts as stalled")
    def test_a_read_gets_the_memory_of_clients_that_do_not_read(self) -> None:
        with cluster("--memory-budget=128MiB", size=1, shards=1) as (node,):
            value = bytes(1 << 20)
            ok(node, f"PUT {KEYS}/k", value)
            for _ in range(20):
                self.stall(node, f"GET {KEYS}/k?raw&timeout=60s HTTP/1.1\r\nHost: {node.host}\r\n\r\n".encode() * 16)
            until(lambda: self.assertEqual(fetch(node, f"GET {KEYS}/k?raw&timeout=500ms").status, 429))
            self.assertEqual(fetch(node, f"PUT {KEYS}/other", value).status, 200)
            self.assertEqual(fetch(node, f"GET {KEYS}/k?raw&timeout=60s").body, value)

    @long_tier("outlasts the ten seconds after which a client counts as stalled")
    def test_a_write_gets_the_memory_of_clients_that_do_not_send(self) -> None:
        with cluster("--memory-budget=128MiB", size=1, shards=1) as (node,):
            head = f"PUT {KEYS}/k HTTP/1.1\r\nHost: {node.host}\r\nContent-Length: {8 << 20}\r\n\r\n"
            for _ in range(4):
                self.stall(node, head.encode() + bytes(7 << 20))
            self.assertEqual(fetch(node, f"PUT {KEYS}/k", bytes(1 << 20)).status, 200)


class Schema(unittest.TestCase):
    """On a separate cluster, because the generated requests can leave it in any state."""

    def test_schemathesis_finds_no_undocumented_response(self) -> None:
        with cluster(shards=4) as nodes:
            config = Path(__file__).with_name("schemathesis.toml")
            url = f"http://{nodes[0].host}:{http_port()}/openapi.json"
            examples = os.environ.get("SCHEMATHESIS_EXAMPLES", choose("2", "8"))
            command = [
                str(Path(sys.executable).with_name("schemathesis")),
                f"--config-file={config}",
                "run",
                url,
                f"--max-examples={examples}",
                f"--seed={seed()}",
                "--generation-database=none",
            ]
            # The order of sets would otherwise differ between two runs with the same seed.
            env = {"PYTHONHASHSEED": "0"}
            result = subprocess.run(
                command, cwd=nodes[0].directory, env=env, capture_output=True, text=True, timeout=1800, check=False
            )
            self.assertEqual(result.returncode, 0, result.stdout[-12000:] + result.stderr)
            print(result.stdout[result.stdout.find("SUMMARY") :])
            for node in nodes:
                self.assertEqual(fetch(node, "GET /livez").status, 200)
