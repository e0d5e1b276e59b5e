"""`kvctl advise`: each rule fires alone on a load that provokes it, and its remedy adds no further evidence."""

import json
import tempfile
import unittest
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import redis

from http_client import Json, complete_report, fetch, ok
from nodes import Node, await_catalog, cluster, kvctl, until
from ports import redis_port
from tiers import HANG_SECONDS

LARGE = b"x" * (256 << 10)


def repeat(times: int, request: Callable[[int], object]) -> None:
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(request, range(times)))


class Advice(unittest.TestCase):
    """Each test has its own keyspace. Requests go to all three nodes in turn, so most of them are forwarded."""

    nodes: list[Node]
    keyspace: str

    @classmethod
    def setUpClass(cls) -> None:
        # A moving leader would make a node repeat requests.
        cls.nodes = cls.enterClassContext(cluster(shards=4, redis=True, balancing=False))

    def create(self, keyspace: str, *options: str) -> None:
        self.keyspace = keyspace
        kvctl(self.nodes, "keyspace", "create", keyspace, *options)
        await_catalog(self.nodes)

    def database(self, number: int, shards: int = 4) -> redis.Redis:
        self.create(f"redis{number}", f"--shards={shards}")
        client = redis.Redis(self.nodes[0].host, redis_port(), number, socket_timeout=HANG_SECONDS)
        self.addCleanup(client.close)
        return client

    def kvctl(self, *arguments: str | Path) -> str:
        return kvctl(self.nodes, "-k", self.keyspace, *arguments)

    def rest(self, turn: int, line: str, body: Json | bytes | None = None, status: int = 200) -> None:
        response = fetch(self.nodes[turn % 3], line.replace(" ", f" /v1/keyspaces/{self.keyspace}/"), body)
        self.assertEqual(response.status, status, response.body[:300])

    def file(self, entries: Mapping[str, str]) -> Path:
        path = Path(self.enterContext(tempfile.TemporaryDirectory())) / "entries.jsonl"
        path.write_text("".join(json.dumps({"key": key, "value": value}) + "\n" for key, value in entries.items()))
        return path

    def bench(self, workload: str, keys: int, *options: str) -> None:
        self.kvctl("bench", workload, f"--keys={keys}", "--warm-up=1ms", "-d500ms", "--keep", "--overwrite", *options)

    def advice(self) -> list[Json]:
        return [one for one in complete_report(self.nodes, "advise")["advice"] if one["keyspace"] == self.keyspace]

    def expect(self, rule: str, **evidence: object) -> Json:
        advice = self.advice()
        self.assertEqual([one["rule"] for one in advice], [rule], advice)
        self.assertEqual({name: advice[0].get(name) for name in evidence}, evidence)
        return advice[0]

    @contextmanager
    def remedy(self, words: str) -> Iterator[None]:
        """The block follows the remedy that contains these words, and must not add to any advice."""
        [before] = self.advice()
        self.assertIn(words, " ".join(before["remedies"]))
        yield
        after = [(one["rule"], one["requests"]) for one in self.advice()]
        self.assertIn(after, ([], [(before["rule"], before["requests"])]))

    def test_a_prefix_scan_of_a_hash_keyspace(self) -> None:
        self.create("prefixes")
        self.kvctl("import", self.file({key: "" for n in range(2000) for key in (f"user:{n}:a", f"{{user:{n}}}:a")}))
        repeat(6, lambda n: self.rest(n, f"GET keys?prefix=user:{n}:"))
        self.assertRegex(self.expect("wasteful-scan", keys_returned=6)["key"], r"^user:\d:$")
        with self.remedy("hash tag"):
            repeat(6, lambda n: self.rest(n, f"GET keys?prefix=%7Buser:{n}%7D:"))

    def test_one_scan_with_a_pattern_is_found_after_many_healthy_scans(self) -> None:
        self.create("patterns", "--range")
        self.kvctl("import", self.file({f"order:{n}": "" for n in range(10_000)}))
        self.rest(0, "GET keys?pattern=*:4711")
        self.bench("scan", 1000)
        self.expect("wasteful-scan", pattern="*:4711", keys_examined=10_000, keys_returned=1)
        with self.remedy("scan that prefix"):
            self.rest(0, "GET keys?prefix=order:4711")

    def test_large_values_count_once_and_hostile_keys_print_safely(self) -> None:
        self.create("values")
        repeat(6, lambda n: self.rest(n, "PUT keys/%1B%5B2J", LARGE))
        repeat(6, lambda n: self.rest(n, "GET keys/%1B%5B2J"))
        advice = self.expect("large-value", key="\x1b[2J", requests=12, largest_bytes=len(LARGE))
        self.assertRegex(advice["clients"][0], r"^127\.")
        until(lambda: self.assertIn(r'key "\u{1b}[2J"', kvctl(self.nodes, "advise")))
        with self.remedy("64 KiB"):
            repeat(12, lambda n: self.rest(n, f"PUT keys/part:{n}", LARGE[: 64 << 10]))

    def test_conflicts_but_not_deduplication_or_locks(self) -> None:
        def fail(condition: Json, turn: int) -> None:
            operations = [{"key": condition["key"], "value": "1"}]
            self.rest(turn, "POST batch", {"conditions": [condition], "operations": operations}, 412)

        self.create("conflicts")
        self.rest(0, "PUT keys/stock", b"7")
        repeat(120, partial(fail, {"key": "stock", "value": "6"}))
        repeat(60, partial(fail, {"key": "stock", "exists": False}))
        for key in ("lock:{a}:00000000000000a7", "consumer:{a}:part:0", "lease:00000000000000a7"):
            repeat(60, partial(fail, {"key": key, "value": "6"}))
        self.expect("conflicts", key="stock", requests=120)
        with self.remedy("increment"):
            repeat(60, lambda n: self.rest(n, "POST increment/stock", {}))
        with self.remedy("bounded adds"):
            sale = {
                "conditions": [{"key": "stock", "value": "67"}],
                "operations": [{"op": "add", "key": "stock", "delta": -99, "min": 0}],
            }
            repeat(60, lambda n: self.rest(n, "POST batch", sale, 412))

    def batches(self, template: str, size: int) -> None:
        def send(turn: int) -> None:
            operations = [{"key": template % (turn, part), "value": ""} for part in range(size)]
            self.rest(turn, "POST batch", {"operations": operations})

        repeat(100, send)

    def test_bulk_writes_across_shards(self) -> None:
        self.create("bulk")
        self.batches("event:%d-%d", 20)
        self.expect("cross-shard-batch", requests=100)
        with self.remedy("kvctl batch without --atomic"):
            self.kvctl("batch", self.file({f"event:{n}": "" for n in range(20)}))

    def test_the_keys_of_one_entity_across_shards_but_not_unrelated_keys(self) -> None:
        self.create("entities")
        self.batches("account:%d%d", 8)
        self.batches("user:%d:%d", 8)
        self.assertRegex(self.expect("cross-shard-batch", requests=100)["key"], r"^user:\d+$")
        with self.remedy("hash tag"):
            self.batches("{user:%d}:%d", 8)

    def test_a_hot_key(self) -> None:
        def provoke() -> None:
            self.bench("get", 1, "--clients=8192")
            self.expect("hot-key", key="k000000000000000")

        self.create("hot")
        until(provoke)
        with self.remedy("--consistency stale:1s"):
            self.bench("get", 1, "--no-load", "--consistency=stale:1s")

    def test_the_benchmarks_get_no_advice(self) -> None:
        for workload in ("put", "get", "batch", "cas", "scan"):
            self.create(workload)
            self.bench(workload, 10_000)
            self.assertEqual(self.advice(), [])

    def test_imports_and_exports_get_no_advice(self) -> None:
        self.create("tools")
        entries = self.file({f"user:{n}": "" for n in range(2000)} | {"large": LARGE.decode()})
        for number in range(10):
            self.kvctl("import", entries)
            self.kvctl("export", "--prefix=user:1999", entries.with_stem(str(number)))
        self.assertEqual(self.advice(), [])

    def test_redis_keys_with_a_prefix(self) -> None:
        client = self.database(1)
        client.mset({key: "" for n in range(1000) for key in (f"user:{n}:a", f"{{user:{n}}}:a")})
        repeat(8, lambda _: client.keys("user:7:*"))
        advice = self.expect("wasteful-scan", pattern="user:7:*", requests=8, keys_returned=8)
        self.assertRegex(advice["clients"][0], r"^Redis client \d+ of node \d$")
        with self.remedy("{user:7}:*"):
            repeat(8, lambda _: self.assertEqual(client.keys("{user:7}:*"), [b"{user:7}:a"]))

    def test_a_large_redis_hash_is_named_by_its_key(self) -> None:
        client = self.database(2)
        client.hset("cart", mapping={str(n): "x" * 1000 for n in range(300)})
        repeat(10, lambda _: client.hgetall("cart"))
        self.expect("large-value", key="cart", requests=10)
        with self.remedy("HSCAN"):
            self.assertEqual(len(dict(client.hscan_iter("cart"))), 300)

    def test_redis_watch(self) -> None:
        client = self.database(3)
        for _ in range(100):
            with client.pipeline() as transaction, self.assertRaises(redis.WatchError):
                transaction.watch(b"\xffstock")  # type: ignore[no-untyped-call]
                client.incr(b"\xffstock")
                transaction.multi()
                transaction.get(b"\xffstock")
                transaction.execute()
        self.expect("conflicts", key_base64="/3N0b2Nr", requests=100)
        with self.remedy("INCRBY"):
            repeat(60, lambda _: client.incrby(b"\xffstock", 2))

    def test_redis_mset_across_shards(self) -> None:
        client = self.database(4)
        repeat(100, lambda n: client.mset({f"user:{n}:{part}": "" for part in range(8)}))
        self.expect("cross-shard-batch", requests=100)
        with self.remedy("hash tag"):
            repeat(100, lambda n: client.mset({f"{{user:{n}}}:{part}": "" for part in range(8)}))

    def test_a_hot_redis_counter(self) -> None:
        def count(key: Callable[[int], str]) -> None:
            with client.pipeline(transaction=False) as pipeline:
                for number in range(12_000):
                    pipeline.incr(key(number))
                pipeline.execute()

        def provoke() -> None:
            count(lambda _: "total")
            self.expect("hot-key", key="total")

        # With several shards, this much traffic would also get the advice to merge them.
        client = self.database(5, shards=1)
        until(provoke)
        with self.remedy("total:15"):
            count(lambda number: f"total:{number % 16}")

    def test_a_busy_redis_database_of_several_shards_but_not_a_new_one(self) -> None:
        def provoke() -> None:
            with client.pipeline(transaction=False) as pipeline:
                for number in range(12_000):
                    pipeline.get(f"{{user}}:{number}")
                pipeline.execute()
            self.expect("redis-shards")

        def shards(keyspace: str) -> list[Json]:
            return list(json.loads(kvctl(self.nodes, "-o", "json", "shard", "list", keyspace))["shards"])

        kvctl(self.nodes, "redis", "-n", "7", "SET", "first", "use")
        until(lambda: self.assertEqual(len(shards("redis7")), 1))
        client = self.database(6, shards=2)
        client.mset({"a": 1, "b": 2})
        until(provoke)
        command = f"shard merge {shards('redis6')[0]['shard']}"
        self.assertIn(f"run `kvctl {command}` 1 time:", self.expect("redis-shards")["remedies"][0])
        until(lambda: self.assertIn("redis-shards", json.dumps(ok(self.nodes[1], "GET /v1/advice"))))
        until(lambda: self.kvctl(*command.split()))
        until(lambda: self.assertEqual(self.advice(), []))
        self.assertEqual(client.mget("a", "b"), [b"1", b"2"])


class Coverage(unittest.TestCase):
    """Keys and nodes that a report omits."""

    def test_keys_are_shown_only_to_their_readers(self) -> None:
        nodes = self.enterContext(cluster(secure=True, shards=4))
        node = nodes[0]
        headers = {}
        for user in ("ann", "bob"):
            kvctl([node], "role", "create", user, "--grant=observe", f"--grant=read,write:default:{user}/")
            kvctl([node], "user", "create", user, f"--role={user}", "--no-password")
            token = kvctl([node], "api-key", "create", user).strip()
            headers[user] = {"Authorization": f"Bearer {token}"}
        await_catalog(nodes)
        repeat(10, lambda _: ok(node, "PUT /v1/keyspaces/default/keys/ann/diary", LARGE, headers["ann"]))

        def check(user: str, is_shown: bool) -> None:
            advice = ok(node, "GET /v1/advice", headers=headers[user])["advice"]
            self.assertEqual([one["key_hidden"] for one in advice], [not is_shown])
            self.assertEqual("diary" in json.dumps(advice), is_shown)
            self.assertRegex(advice[0]["clients"][0], r"^user ann at 127\.")

        until(lambda: check("ann", is_shown=True))
        until(lambda: check("bob", is_shown=False))

    def test_an_unreachable_node_is_named(self) -> None:
        nodes = self.enterContext(cluster(shards=4))
        self.assertEqual(fetch(nodes[0], "GET /v1/advice?window_seconds=601").status, 400)
        await_catalog(nodes)
        stopped = ok(nodes[2], "GET /v1/node")["node"]
        nodes[2].stop()
        expected = (
            r"no advice\nexamined the last 30s on 2 nodes: "
            r"too few requests to count, as only 1 in 64 is sampled\n"
            rf"not examined: requests to node {stopped} \(no response\)\n"
        )
        until(lambda: self.assertRegex(kvctl(nodes[:1], "advise", "--window=25s"), expected))
