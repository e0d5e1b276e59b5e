"""Counters, counts, reverse scans, range deletion and list-then-watch, through REST and kvctl on real nodes."""

import json
import secrets
import unittest

from http_client import KEYS, Json, fetch, ok, watch
from nodes import Node, await_catalog, cluster, kvctl

SPACE = "/v1/keyspaces/default"


class Ranges(unittest.TestCase):
    """Each test has its own prefix or keyspace."""

    nodes: list[Node]
    node: Node

    @classmethod
    def setUpClass(cls) -> None:
        cls.nodes = cls.enterClassContext(cluster(shards=4))
        cls.node = cls.nodes[0]
        for name in ("redis1", "redis2", "redis3"):
            kvctl(cls.nodes, "keyspace", "create", name, "--shards=4")
        await_catalog(cls.nodes)

    def document(self, command: str) -> Json:
        return dict(json.loads(kvctl(self.nodes, "-o", "json", *command.split())))

    def fill(self, keys: list[str], space: str = SPACE) -> None:
        ok(self.node, f"POST {space}/batch", {"operations": [{"key": key, "value": "1"} for key in keys]})

    def test_an_increment_is_applied_once_and_keeps_the_first_ttl(self) -> None:
        once = {"Idempotency-Key": f"n{secrets.token_hex(4)}-1"}
        for keyspace in ("default", "redis1"):
            space = f"/v1/keyspaces/{keyspace}"
            self.assertEqual(self.document(f"-k {keyspace} incr n/1 -7 --ttl 1h")["value"], "-7")
            for _ in range(2):
                added = ok(self.node, f"POST {space}/increment/n/1?delta=-3&ttl=9h", None, once)
                self.assertEqual(added["value"], "-10")
            self.assertEqual(ok(self.node, f"POST {space}/increment/n/1")["value"], "-9")
            self.assertLess(ok(self.node, f"GET {space}/keys/n/1")["ttl_ms"], 3_700_000)
            ok(self.node, f"PUT {space}/keys/n/1", b"text")
            self.assertEqual(fetch(self.node, f"POST {space}/increment/n/1").status, 409)

    def test_a_deletion_reports_its_count_and_whether_it_was_atomic(self) -> None:
        for part in "ab":
            self.fill([f"d/{part}{number:04}" for number in range(2100)])
        self.fill(["d0"])
        preview = ok(self.node, f"DELETE {KEYS}?prefix=d/&dry_run")
        self.assertEqual(preview, self.document("del --prefix d/ --dry-run"))
        self.assertEqual(preview["deleted"], 4200)
        self.assertEqual(ok(self.node, f"GET {SPACE}/count?prefix=d/&pattern=*0")["count"], 420)
        small = self.document("del --start d/a0000 --end d/a0010 --yes")
        self.assertEqual((small["deleted"], small["atomic"]), (10, True))
        large = ok(self.node, f"DELETE {KEYS}?prefix=d/")
        self.assertEqual((large["deleted"], large["atomic"]), (4190, False))
        self.assertEqual([entry["key"] for entry in self.document("get --prefix d")["entries"]], ["d0"])

    def test_an_empty_or_missing_bound_deletes_nothing(self) -> None:
        self.fill(["kept"])
        for query in ("all=false", "prefix=", "start=a&end=", "prefix=k&all", "prefix=k&start=a"):
            self.assertEqual(fetch(self.node, f"DELETE {KEYS}?{query}").status, 400, query)
        for bounds in ("--prefix=", "--start=a --end="):
            with self.assertRaisesRegex(AssertionError, "is empty"):
                self.document(f"del {bounds} --yes")
        ok(self.node, f"GET {KEYS}/kept")

    def test_reverse_pages_continue_across_shards(self) -> None:
        kvctl(self.nodes, "keyspace", "create", "sorted", "--range", "--split", "c")
        space = "/v1/keyspaces/sorted"
        self.fill(list("abcde"), space)
        first = ok(self.node, f"GET {space}/keys?reverse&limit=4")
        entries = first["entries"] + ok(self.node, f"GET {space}/keys?reverse&cursor={first['cursor']}")["entries"]
        self.assertEqual([entry["key"] for entry in entries], list("edcba"))
        first = self.document("-k sorted scan --reverse --limit 2")
        rest = self.document(f"-k sorted scan --reverse --cursor {first['cursor']}")
        self.assertEqual(first["entries"] + rest["entries"], entries)
        self.assertEqual(fetch(self.node, f"GET {KEYS}?reverse").status, 400)

    def test_the_internal_rows_of_redis_are_neither_counted_nor_deleted(self) -> None:
        space = "/v1/keyspaces/redis2"
        elements = [f"{number:0200}" for number in range(500)]
        for key in "axz":
            self.document(f"redis -n 2 RPUSH {key} {' '.join(elements)}")
        self.assertGreater(len(self.document("-k redis2 scan --keys-only")["entries"]), 3)
        self.assertEqual(self.document("-k redis2 scan --count")["count"], 3)
        self.assertEqual(ok(self.node, f"GET {space}/count")["count"], 3)
        self.assertEqual(ok(self.node, f"DELETE {space}/keys?all&dry_run")["deleted"], 3)
        self.assertEqual(self.document("-k redis2 del --all --dry-run")["deleted"], 3)
        self.assertEqual(ok(self.node, f"DELETE {space}/keys?start=y")["deleted"], 1)
        self.assertEqual(self.document("-k redis2 del --start b --yes")["deleted"], 1)
        self.assertEqual(self.document("redis -n 2 KEYS *")["reply"], ["a"])
        self.assertEqual(self.document("redis -n 2 LRANGE a 0 -1")["reply"], elements)

    def test_a_watch_starts_after_a_snapshot_and_resumes_after_an_event(self) -> None:
        ok(self.node, f"PUT {KEYS}/w/1", b"before")
        snapshot = ok(self.node, f"POST {SPACE}/snapshots")["snapshot"]
        for value in (b"first", b"second"):
            ok(self.node, f"PUT {KEYS}/w/1", value)
        headers: dict[str, str] = {}
        for expected in ("first", "second"):
            with watch(self.node, f"prefix=w/&after_version={snapshot}", headers) as events:
                event = next(events)
            self.assertEqual([change["value"] for change in event["changes"]], [expected])
            headers = {"Last-Event-ID": event["position"]}
        for options, values in {
            f"--prefix w/ --after-version {snapshot} --limit 2": ["first", "second"],
            "--prefix w/ --list --idle 200ms": ["second"],
            "w/1 --list --idle 200ms": ["second"],
        }.items():
            lines = kvctl(self.nodes, "-o", "json", "watch", *options.split()).splitlines()
            self.assertEqual([change["value"] for line in lines for change in json.loads(line)["changes"]], values)

    def test_a_watch_lists_the_same_rows_as_a_scan(self) -> None:
        self.document("redis -n 3 RPUSH list " + " ".join(f"{number:0200}" for number in range(500)))
        command = ["-k", "redis3", "watch", "--list", "--keys-only", "--idle", "200ms"]
        lines = kvctl(self.nodes, "-o", "json", *command).splitlines()
        listed = [line for line in lines if json.loads(line)["position"] is None]
        self.assertEqual(len(listed), len(self.document("-k redis3 scan --keys-only")["entries"]))
        self.assertEqual(kvctl(self.nodes, *command).split(), ["put", "list"])
