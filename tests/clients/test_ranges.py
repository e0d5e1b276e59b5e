"""Range deletions, counts, reverse scans and patterns of each client."""

import json
import unittest

from drivers import ORDERED, Handle, clients, connect, for_each_client, fresh, nodes
from nodes import kvctl


def fill(kv: Handle, prefix: str, count: int) -> list[str]:
    keys = [f"{prefix}{number:03}" for number in range(count)]
    kv.put_all(dict.fromkeys(keys, "v"))
    return keys


def count(kv: Handle, **fields: object) -> int:
    return int(kv.call("count", **fields)["count"])


class RangeDeletions(unittest.TestCase):
    """One call, however many steps it takes."""

    @for_each_client
    def test_a_prefix_is_deleted_in_one_commit_and_a_watch_sees_each_key(self, kv: Handle) -> None:
        parent = fresh()
        prefix = parent + "a\xff"
        keys, kept = fill(kv, prefix, 20), fill(kv, parent + "b", 2)
        watch = kv.make("watch", prefix=parent)
        planned = kv.call("delete_range", prefix=prefix, dry_run=True)
        self.assertEqual((planned["deleted"], planned["version"]), (20, "0"))
        result = kv.call("delete_range", prefix=prefix)
        self.assertEqual((result["deleted"], result["atomic"]), (20, True))
        self.assertCountEqual(kv.keys(prefix=parent), kept)
        seen: list[tuple[str, str | None, str]] = []
        while len(seen) < len(keys):
            seen += [(event["key"], event["value"], event["version"]) for event in watch.call("next")["events"]]
        self.assertCountEqual(seen, [(key, None, result["version"]) for key in keys])
        watch.call("stop")
        self.assertEqual(kv.call("delete_range", prefix=prefix), {"deleted": 0, "atomic": True, "version": "0"})

    @for_each_client
    def test_a_range_includes_its_start_and_excludes_its_end(self, kv: Handle) -> None:
        kv, prefix = kv.within(ORDERED), fresh("a")
        keys = fill(kv, prefix, 6)
        self.assertEqual(kv.call("delete_range", start=keys[1], end=keys[4])["deleted"], 3)
        self.assertEqual(kv.keys(prefix=prefix), [keys[0], *keys[4:]])

    @for_each_client
    def test_more_than_a_mebibyte_of_keys_is_deleted_in_several_commits(self, kv: Handle) -> None:
        prefix = fresh()
        keys = fill(kv, prefix + "k" * 4000, 300)
        self.assertEqual(kv.call("delete_range", prefix=prefix, dry_run=True)["deleted"], len(keys))
        result = kv.call("delete_range", prefix=prefix)
        self.assertEqual((result["deleted"], result["atomic"]), (len(keys), False))
        self.assertNotEqual(result["version"], "0")
        self.assertEqual(kv.keys(prefix=prefix), [])

    def test_all_keys_are_deleted_only_on_explicit_request(self) -> None:
        kvctl(nodes(), "--timeout=60s", "keyspace", "create", "emptied", "--range", "--split=k002")
        for kv in [client.within("emptied") for client in clients()]:
            with self.subTest(kv.language):
                fill(kv, "k", 5)
                for bounds in ({"prefix": ""}, {"start": "", "end": ""}):
                    error = kv.refusal("delete_range", **bounds)
                    self.assertEqual((error.reason, error.outcome), ("INVALID_REQUEST", "NOT_APPLIED"))
                self.assertEqual([count(kv), kv.call("delete_range", all=True)["deleted"], count(kv)], [5, 5, 0])


class CountsAndReverseScans(unittest.TestCase):
    """Across shards and pages."""

    @for_each_client
    def test_a_count_covers_all_shards_now_or_at_a_snapshot(self, kv: Handle) -> None:
        prefix = fresh()
        self.assertEqual(count(kv, prefix=prefix), 0)
        keys = fill(kv, prefix, 30)
        read = {"mode": "snapshot", "at": kv.call("snapshot", keep_ms=120_000)["at"]}
        kv.call("delete", key=keys[0])
        self.assertEqual([count(kv, prefix=prefix), count(kv, prefix=prefix, read=read)], [29, 30])

    @for_each_client
    def test_a_reverse_scan_has_the_bounds_of_a_forward_scan(self, kv: Handle) -> None:
        kv, low, high = kv.within(ORDERED), fresh("a"), fresh("z")
        keys = [parent + end for parent in (high, low) for end in ("\xff\xff", "\xff", "3", "2", "1")]
        kv.put_all(dict.fromkeys(keys, "v"))
        found = kv.keys(start=low + "2", end=high + "3", reverse=True, page_size=7)
        self.assertEqual([key for key in found if key in keys], keys[3:9])
        self.assertEqual(kv.keys(prefix=high, reverse=True, page_size=2), keys[:5])
        self.assertEqual(kv.keys(prefix=low + "\xff", reverse=True), keys[5:7])
        self.assertEqual(kv.keys(end=low + "\xff\xff", reverse=True, limit=3, page_size=2), keys[6:9])
        self.assertEqual(count(kv, start=low + "2", end=low + "\xff"), 2)

    @for_each_client
    def test_a_hash_keyspace_refuses_a_reverse_scan(self, kv: Handle) -> None:
        error = kv.refusal("scan", prefix=fresh(), reverse=True)
        self.assertEqual((error.reason, error.outcome), ("INVALID_REQUEST", "NOT_APPLIED"))

    def test_routes_from_before_a_split_or_merge_neither_lose_nor_repeat_a_key(self) -> None:
        kvctl(nodes(), "--timeout=60s", "keyspace", "create", "resharded", "--range")
        keys = fill(clients()[0].within("resharded"), "k", 30)
        readers = [[connect(kv.language, nodes()).within("resharded") for _ in range(2)] for kv in clients()]
        self.assertEqual({kv.value(keys[0]) for pair in readers for kv in pair}, {"v"})
        (shard,) = json.loads(kvctl(nodes(), "-o", "json", "shard", "list", "resharded"))["shards"]
        for change in (["split", "--at=k020"], ["split", "--at=k010"], ["merge"]):
            kvctl(nodes(), "--timeout=60s", "shard", *change, str(shard["shard"]))
            for scans, counts in readers:
                with self.subTest(scans.language, change=change):
                    self.assertEqual(scans.keys(reverse=True, page_size=7), keys[::-1])
                    self.assertEqual(count(counts), len(keys))
        for scans, counts in readers:
            scans.call("close")
            counts.call("close")


class Patterns(unittest.TestCase):
    """The scenario `patterns` covers nodes that ignore them, and the vectors cover the syntax."""

    @for_each_client
    def test_a_pattern_filters_a_scan_and_a_count_across_shards_and_pages(self, kv: Handle) -> None:
        prefix = fresh()
        keys = fill(kv, prefix, 40)
        pattern, wanted = prefix + "0[^1]?", keys[:10] + keys[20:]
        self.assertCountEqual(kv.keys(pattern=pattern, page_size=4), wanted)
        self.assertCountEqual(kv.keys(prefix=prefix, pattern="*7", keys_only=True), keys[7::10])
        self.assertEqual([count(kv, pattern=pattern), count(kv, prefix=prefix, pattern="*x")], [30, 0])
        self.assertEqual(count(kv, prefix=prefix, pattern=""), 40)

    @for_each_client
    def test_a_pattern_combines_with_bounds_a_limit_reverse_order_and_a_snapshot(self, kv: Handle) -> None:
        kv, prefix = kv.within(ORDERED), fresh("a")
        keys = fill(kv, prefix, 40)
        self.assertEqual(kv.keys(start=keys[8], end=keys[37], pattern="*7"), [keys[17], keys[27]])
        self.assertEqual(kv.keys(prefix=prefix, pattern="*7", limit=2), [keys[7], keys[17]])
        self.assertEqual(kv.keys(prefix=prefix, pattern="*7", limit=3, page_size=2, reverse=True), keys[37:7:-10])
        read = {"mode": "snapshot", "at": kv.call("snapshot", keep_ms=120_000)["at"]}
        kv.call("delete", key=keys[7])
        self.assertEqual(kv.keys(prefix=prefix, pattern="*07", read=read), [keys[7]])
        self.assertEqual(count(kv, prefix=prefix, pattern="*7"), 3)

    @for_each_client
    def test_a_pattern_matches_bytes_and_has_at_most_256(self, kv: Handle) -> None:
        prefix = fresh()
        kv.put_all({prefix + end: "v" for end in ("\xff", "\xc3\xa9", "*", "a")})
        self.assertEqual(kv.keys(pattern=prefix + "[\x80-\xff]"), [prefix + "\xff"])
        self.assertEqual(kv.keys(pattern=prefix + "\\*"), [prefix + "*"])
        for op in ("scan", "count"):
            error = kv.refusal(op, pattern="?" * 257)
            self.assertEqual(error.reason, "INVALID_REQUEST")
            self.assertRegex(error.message, "pattern.*256")
