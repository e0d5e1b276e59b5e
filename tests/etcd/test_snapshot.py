"""`etcdctl snapshot save` on kv gives a file from which a real etcd starts with the same state."""

import json
import random
import tempfile
import unittest
from contextlib import closing
from pathlib import Path

from etcd_api import ALL_KEYS, Client, StatusError, Stream
from etcd_tools import etcd_member, restore_etcd, save_etcd, tools_environment
from nodes import kvctl, run, until
from stores import NEEDS_ETCD, kv_stores
from tiers import long_tier

BUMP = 1_000_000_000


def revision(store: Client) -> int:
    return int(store.call("Range", key=b"any").header.revision)


def state(store: Client) -> dict[str, object]:
    """Includes a range without values, because etcd serves that from its index."""
    leases = [store.call("LeaseTimeToLive", ID=one.ID, keys=True) for one in store.call("LeaseLeases").leases]
    index = store.call("Range", keys_only=True, **ALL_KEYS).kvs
    return {
        "revision": revision(store),
        "keys": list(store.call("Range", **ALL_KEYS).kvs),
        "index": [(kv.key, kv.create_revision, kv.mod_revision, kv.version) for kv in index],
        "leases": {lease.ID: (lease.grantedTTL, sorted(lease.keys)) for lease in leases},
    }


def assert_state(store: Client, expected: dict[str, object]) -> None:
    different = [part for part, found in state(store).items() if found != expected[part]]
    assert not different, f"these differ: {different}"


def fill(store: Client) -> None:
    """Writes more keys than etcd loads at once, in a tree of three levels. The last revision only deletes."""
    generator = random.Random(1)
    for lease in (7, -1, 1 << 62):
        store.call("LeaseGrant", ID=lease, TTL=86_400 + lease % 10)
    store.call("Put", key=b"largest", value=generator.randbytes(3 << 19))
    for key in (b"\0", b"\xff\xfe", b"k" * 4096, b"lease:"):
        store.call("Put", key=key, lease=-1)
    for batch in range(130):
        keys = [b"%05d" % number for number in generator.sample(range(30_000), 128)]
        puts = [{"key": key, "value": key * generator.randrange(300), "lease": 0 if batch % 9 else 7} for key in keys]
        store.call("Txn", success=[{"request_put": put} for put in puts])
    assert store.call("DeleteRange", key=b"100", range_end=b"101").deleted


def events_of(store: Client, start: int) -> list[object]:
    with closing(Stream(store, "Watch")) as watch:
        watch.send(create_request={"start_revision": start, **ALL_KEYS})
        assert watch.receive().created
        return list(watch.receive().events)


@long_tier(NEEDS_ETCD)
class SavedSnapshots(unittest.TestCase):
    """Each test starts three nodes."""

    def setUp(self) -> None:
        tools_environment()
        self.directory = Path(self.enterContext(tempfile.TemporaryDirectory(prefix="kv-test-")))
        self.file = self.directory / "kv.db"
        self.stores = self.enterContext(kv_stores(["store", "copy"], size=3))
        self.nodes = self.stores["store"].nodes
        self.kv = self.stores["store"].clients[0]

    def restored(self, name: str, *flags: str) -> Client:
        return self.enterContext(etcd_member(restore_etcd(self.file, self.directory / name, *flags)))

    def check_status(self, store: Client) -> None:
        """This command also checks the integrity of the file's trees."""
        status = json.loads(run("etcdutl", "snapshot", "status", self.file, "-w", "json", env=tools_environment()))
        keys = store.call("Range", count_only=True, **ALL_KEYS).count
        self.assertEqual((status["revision"], status["totalKey"]), (revision(store), keys))

    def test_etcd_starts_with_the_same_state_and_continues_like_kv(self) -> None:
        fill(self.kv)
        save_etcd(self.kv, self.file)
        self.check_status(self.kv)
        etcd = self.restored("etcd")
        assert_state(etcd, state(self.kv))
        saved = revision(self.kv)
        self.assertEqual(events_of(etcd, saved), events_of(self.kv, saved))
        self.assertRaisesRegex(StatusError, "compacted", etcd.call, "Range", key=b"a", revision=saved - 1)

        for store in (self.kv, etcd):
            store.call("Put", key=b"largest", value=b"small", lease=1 << 62)
            store.call("LeaseRevoke", ID=7)
            store.call("DeleteRange", key=b"0", range_end=b"299")
            store.call("Compact", revision=revision(store), physical=True)
        assert_state(etcd, state(self.kv))
        save_etcd(etcd, self.file)
        self.check_status(self.kv)

    def test_an_imported_store_whose_keys_share_a_revision_moves_back(self) -> None:
        fill(self.kv)
        save_etcd(self.kv, self.file)
        kvctl(self.nodes, "-k", "copy", "import", self.file)
        copy = self.stores["copy"].clients[0]
        copy.await_ready()
        self.assertEqual(state(copy)["leases"], state(self.kv)["leases"])
        save_etcd(copy, self.file)
        self.check_status(copy)
        assert_state(self.restored("etcd"), state(copy))

    def test_an_empty_store_restores_with_and_without_a_bump(self) -> None:
        save_etcd(self.kv, self.file)
        self.check_status(self.kv)
        assert_state(self.restored("etcd"), state(self.kv))
        bumped = self.restored("bumped", f"--bump-revision={BUMP}", "--mark-compacted")
        self.assertEqual(bumped.call("Put", key=b"a").header.revision, revision(self.kv) + BUMP + 1)

    def test_a_node_without_a_quorum_saves_its_replica(self) -> None:
        self.kv.call("Put", key=b"a", lease=self.kv.call("LeaseGrant", TTL=86_400).ID)
        expected = state(self.kv)
        until(lambda: self.assertEqual(self.kv.call("Range", key=b"a", serializable=True).count, 1))
        for node in self.nodes[1:]:
            node.stop()
        save_etcd(self.kv, self.file)
        assert_state(self.restored("etcd"), expected)
