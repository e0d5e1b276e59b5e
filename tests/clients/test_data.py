"""Reads and writes of each client, against real nodes."""

import json
import socket
import tomllib
import unittest
from pathlib import Path

from drivers import LONG_TIMEOUTS, ORDERED, Handle, clients, connect, endpoints, for_each_client, fresh, nodes, puts
from nodes import WAIT_SECONDS, await_catalog, kvctl, until

ALL_BYTES = "".join(map(chr, range(256)))
MIB = 1 << 20


class Keys(unittest.TestCase):
    """Operations on a single key."""

    @for_each_client
    def test_a_value_is_read_with_its_version_until_it_is_deleted(self, kv: Handle) -> None:
        key = fresh() + ALL_BYTES
        self.assertIsNone(kv.value(key))
        for value in (ALL_BYTES, ""):
            version = kv.put(key, value)
            for read in ({"mode": "linearizable"}, {"mode": "lease"}):
                found = kv.call("get", key=key, read=read)["entry"]
                self.assertEqual(found, {"key": key, "value": value, "version": version})
        until(lambda: self.assertEqual(kv.value(key, read={"mode": "stale", "max_ms": 100}), ""))
        self.assertEqual([kv.call("delete", key=key)["deleted"] for _ in range(2)], [True, False])
        self.assertIsNone(kv.value(key))

    def test_all_clients_see_the_same_entry(self) -> None:
        for writer in clients():
            key = fresh("\xe9\xff")
            written = {"key": key, "value": writer.language, "version": writer.put(key, writer.language)}
            self.assertEqual([kv.call("get", key=key)["entry"] for kv in clients()], [written] * len(clients()))

    @for_each_client
    def test_a_failed_compare_and_set_returns_the_current_entry(self, kv: Handle) -> None:
        key = fresh()

        def swap(value: str | None, **expected: object) -> tuple[bool, str | None]:
            response = kv.call("compare_and_set", condition={"key": key, **expected}, value=value)
            return response["applied"], (response.get("current") or {}).get("value")

        self.assertEqual([swap("a", exists=True), swap("", exists=False)], [(False, None), (True, None)])
        self.assertEqual(swap("b", exists=False), (False, ""))
        self.assertTrue(kv.call("compare_and_set", condition={"key": key, "value": ""}, value="b")["applied"])
        version = kv.call("get", key=key)["entry"]["version"]
        self.assertEqual(swap("c", version=str(int(version) + 1)), (False, "b"))
        self.assertEqual([swap(None, version=version), kv.value(key)], [(True, None), None])

    @for_each_client
    def test_a_key_expires_unless_its_ttl_is_removed(self, kv: Handle) -> None:
        key = fresh()
        self.assertEqual(kv.call("time_to_live", key=key), {"exists": False, "ttl_ms": None})
        self.assertEqual(kv.call("expire", key=key, ttl_ms=1000), {"exists": False})
        kv.call("put", key=key, value="v", ttl_ms=3_600_000)
        self.assertTrue(3_000_000 < kv.call("time_to_live", key=key)["ttl_ms"] <= 3_600_000)
        self.assertEqual(kv.call("expire", key=key, ttl_ms=None), {"exists": True})
        self.assertEqual(kv.call("time_to_live", key=key), {"exists": True, "ttl_ms": None})
        kv.call("expire", key=key, ttl_ms=50)
        kv.call("compare_and_set", condition={"key": key + "swapped", "exists": False}, value="v", ttl_ms=50)
        kv.call("batch", conditions=[], operations=[{"key": key + "batched", "value": "v", "ttl_ms": 50}])
        until(lambda: self.assertEqual(kv.keys(prefix=key), []))

    @for_each_client
    def test_many_writes_at_once_are_each_applied_once(self, kv: Handle) -> None:
        prefix = fresh()
        claims = [{"key": f"{prefix}{number}", "exists": False} for number in range(300)]
        sent = [kv.send("compare_and_set", condition=claim, value="v") for claim in claims]
        self.assertTrue(all(one.result(WAIT_SECONDS)["applied"] for one in sent))
        self.assertEqual(len(kv.keys(prefix=prefix)), len(claims))


class Several(unittest.TestCase):
    """Operations on several keys, in any shards."""

    @for_each_client
    def test_a_batch_is_applied_whole_or_names_the_condition_that_did_not_hold(self, kv: Handle) -> None:
        prefix = fresh()
        values = {f"{prefix}{number}": str(number) for number in range(20)}
        version = kv.put(prefix, "v")
        holding = [{"key": prefix, "version": version}, {"key": f"{prefix}0", "exists": False}]
        refused = kv.call("batch", conditions=[*holding, {"key": prefix, "value": "w"}], operations=puts(values))
        self.assertEqual((refused["applied"], refused["failed_condition"]), (False, 2))
        self.assertEqual((refused["current"]["value"], kv.keys(prefix=prefix)), ("v", [prefix]))
        applied = kv.call("batch", conditions=holding, operations=[*puts(values), {"key": prefix, "value": None}])
        requested = [*reversed(values), prefix, f"{prefix}3"]
        expected = [{"key": key, "value": values.get(key), "version": applied["version"]} for key in requested]
        self.assertEqual(kv.call("get_many", keys=requested)["entries"], [*expected[:-2], None, expected[-1]])
        self.assertEqual(kv.call("get_many", keys=[])["entries"], [])

    @for_each_client
    def test_a_read_may_exceed_the_size_of_one_response(self, kv: Handle) -> None:
        prefix = fresh("{large}")
        keys = [f"{prefix}{number}" for number in range(5)]
        for sent in [kv.send("put", key=key, value="v" * MIB) for key in keys]:
            sent.result(WAIT_SECONDS)
        for found in (kv.call("get_many", keys=keys), kv.call("scan", prefix=prefix)):
            self.assertEqual(
                [(one["key"], len(one["value"])) for one in found["entries"]], [(key, MIB) for key in keys]
            )

    @for_each_client
    def test_a_scan_is_ordered_across_shards_and_pages(self, kv: Handle) -> None:
        kv, low, high = kv.within(ORDERED), fresh("a"), fresh("z")
        keys = [prefix + end for prefix in (low, high) for end in ("1", "2", "3", "\xff", "\xff\xff")]
        kv.put_all(dict.fromkeys(keys, "v"))
        self.assertEqual([key for key in kv.keys(start=low, end=high + "3", page_size=7) if key in keys], keys[:7])
        self.assertEqual(kv.keys(prefix=high, page_size=2), keys[5:])
        self.assertEqual(kv.keys(prefix=low + "\xff"), keys[3:5])
        self.assertEqual(kv.keys(start=low + "2", limit=3, page_size=2), keys[1:4])
        self.assertEqual({one["value"] for one in kv.call("scan", prefix=low, keys_only=True)["entries"]}, {""})

    @for_each_client
    def test_a_snapshot_read_returns_the_old_values(self, kv: Handle) -> None:
        prefix = fresh()
        keys = [f"{prefix}{number}" for number in range(10)]
        kv.put_all(dict.fromkeys(keys, "then"))
        read = {"mode": "snapshot", "at": kv.call("snapshot", keep_ms=120_000)["at"]}
        kv.put_all(dict.fromkeys([*keys, prefix], "now"))
        self.assertEqual([kv.value(keys[0], read=read), kv.value(prefix, read=read)], ["then", None])
        for found in (kv.call("get_many", keys=keys, read=read), kv.call("scan", prefix=prefix, read=read)):
            self.assertEqual([one["value"] for one in found["entries"]], ["then"] * len(keys))

    def test_routes_that_a_split_has_outdated_lose_no_key(self) -> None:
        kvctl(nodes(), "--timeout=60s", "keyspace", "create", "cut", "--range")
        keys = [f"k{number:02}" for number in range(30)]
        clients()[0].within("cut").put_all(dict.fromkeys(keys, "v"))
        readers = [[connect(kv.language, nodes()).within("cut") for _ in range(2)] for kv in clients()]
        self.assertEqual({kv.value("k00") for pair in readers for kv in pair}, {"v"})
        (shard,) = json.loads(kvctl(nodes(), "-o", "json", "shard", "list", "cut"))["shards"]
        for at in ("k20", "k10"):
            kvctl(nodes(), "--timeout=60s", "shard", "split", str(shard["shard"]), f"--at={at}")
        for scans, gets in readers:
            with self.subTest(scans.language):
                self.assertEqual(scans.keys(page_size=7), keys)
                self.assertEqual([one["key"] for one in gets.call("get_many", keys=keys)["entries"]], keys)
            scans.call("close")
            gets.call("close")


class Versions(unittest.TestCase):
    """All clients are released together."""

    @for_each_client
    def test_the_version_constant_is_that_of_the_workspace(self, kv: Handle) -> None:
        manifest = tomllib.loads((Path(__file__).parents[2] / "Cargo.toml").read_text())
        self.assertEqual(Handle(kv.language).call("version")["version"], manifest["workspace"]["package"]["version"])


class EtcdValues(unittest.TestCase):
    """Only an etcd keyspace holds values of up to 1.5 MiB."""

    largest = "v" * (3 * MIB // 2)

    @classmethod
    def setUpClass(cls) -> None:
        kvctl(nodes(), "keyspace", "create", "store", "--etcd")
        await_catalog(nodes())

    @for_each_client
    def test_every_kind_of_request_carries_the_largest_value(self, kv: Handle) -> None:
        kv, prefix, value = kv.within("store"), fresh(), self.largest
        a, b, c = keys = [prefix + end for end in "abc"]
        kv.put(a, value)
        watch = kv.make("watch", key=a, previous=True)
        self.assertTrue(kv.call("compare_and_set", condition={"key": a, "value": value}, value=value)["applied"])
        (event,) = watch.call("next")["events"]
        watch.call("stop")
        kv.put_all({b: value})
        txn = kv.make("begin")
        txn.call("put", key=c, value=txn.value(b))
        self.assertEqual(txn.call("end")["state"], "committed")
        entries = [event, event["previous"], kv.call("get", key=c)["entry"]]
        entries += kv.call("get_many", keys=keys)["entries"] + kv.call("scan", prefix=prefix)["entries"]
        self.assertEqual([entry["value"] == value for entry in entries], [True] * 9)

    @for_each_client
    def test_a_longer_value_is_refused_with_the_limit_of_its_keyspace(self, kv: Handle) -> None:
        key, most = fresh(), len(self.largest)
        for keyspace, size, limit in [("default", MIB + 1, MIB), ("default", most + 1, MIB), ("store", most + 1, most)]:
            error = kv.within(keyspace).refusal("put", key=key, value="v" * size)
            self.assertEqual((error.reason, error.outcome), ("INVALID_REQUEST", "NOT_APPLIED"))
            self.assertRegex(error.message, f"value.* {size} bytes.* {limit}")
            self.assertIsNone(kv.within(keyspace).value(key))


class BadInput(unittest.TestCase):
    """Invalid input is refused with its cause, and changes nothing."""

    @for_each_client
    def test_an_exceeded_limit_is_named_and_the_client_stays_usable(self, kv: Handle) -> None:
        key = fresh()
        faults = [("key", "", "v"), ("key", "k" * 4097, "v"), ("value", key, "v" * (MIB + 1))]
        for named, bad_key, value in faults:
            error = kv.refusal("put", key=bad_key, value=value)
            self.assertEqual((error.reason, error.outcome), ("INVALID_REQUEST", "NOT_APPLIED"))
            self.assertIn(named, error.message)
        error = kv.refusal("batch", conditions=[], operations=puts({f"{key}{n}": "v" * MIB for n in range(9)}))
        self.assertEqual((error.reason, error.outcome), ("INVALID_REQUEST", "NOT_APPLIED"))
        self.assertEqual(kv.keys(prefix=key), [])

    @for_each_client
    def test_a_keyspace_that_does_not_exist_is_named(self, kv: Handle) -> None:
        error = kv.within("nowhere").refusal("put", key="a", value="v")
        self.assertEqual((error.reason, error.outcome), ("KEYSPACE_NOT_FOUND", "NOT_APPLIED"))
        self.assertIn("nowhere", error.message)

    @for_each_client
    def test_one_reachable_endpoint_is_enough_and_an_unreachable_one_is_named(self, kv: Handle) -> None:
        with socket.socket() as not_listening:
            not_listening.bind(("127.0.0.1", 0))
            dead, driver = f"127.0.0.1:{not_listening.getsockname()[1]}", Handle(kv.language)
            error = driver.refusal("connect", client=fresh(), endpoints=[dead], **LONG_TIMEOUTS)
            self.assertEqual((error.reason, error.outcome), ("UNREACHABLE", "NOT_APPLIED"))
            self.assertIn(dead, error.message)
            client = driver.make("connect", endpoints=[dead, endpoints(nodes())[0]], **LONG_TIMEOUTS)
            self.assertEqual(client.created, kv.created)
            client.call("close")
        error = client.refusal("put", key=fresh(), value="v")
        self.assertEqual((error.reason, error.outcome), ("CLOSED", "NOT_APPLIED"))

    @for_each_client
    def test_a_cluster_with_an_unexpected_id_is_refused(self, kv: Handle) -> None:
        fields = {"client": fresh(), "endpoints": endpoints(nodes()), "cluster_id": "mine"}
        error = Handle(kv.language).refusal("connect", **LONG_TIMEOUTS, **fields)
        self.assertEqual(error.reason, "CLUSTER_MISMATCH")
