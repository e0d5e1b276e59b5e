"""The deliberate differences from etcd in the methods that kv serves, one in each test. docs/etcd/README.md lists them.

Each test states the behaviour of both servers, and the long tier also runs it on a real etcd.
"""

import unittest
from contextlib import closing

from etcd_api import ALL_KEYS, StatusError, Stream, pb
from etcd_scenarios import HOUR, MEBIBYTE, OPERATIONS_MAX, REQUEST_BYTES_MAX, delete, put, txn
from etcd_session import poll
from nodes import kvctl
from stores import NEEDS_ETCD, Store, kv_stores, real_etcd
from tiers import long_tier

ACCEPTED = "accepted"
TOO_LARGE = "INVALID_ARGUMENT: etcdserver: request is too large"
TOO_MANY = "INVALID_ARGUMENT: etcdserver: too many operations in txn request"
DUPLICATE = "INVALID_ARGUMENT: etcdserver: duplicate key given in txn request"


class Differences(unittest.TestCase):
    """kv's side."""

    store: Store

    @classmethod
    def setUpClass(cls) -> None:
        cls.store = cls.enterClassContext(kv_stores(["etcd"], size=1))["etcd"]

    def setUp(self) -> None:
        self.client = self.store.clients[0]
        self.client.call("DeleteRange", **ALL_KEYS)

    def revision(self) -> int:
        return int(self.client.call("Range", key=b"a").header.revision)

    def outcome(self, method: str, **fields: object) -> str:
        before = self.revision()
        try:
            self.client.call(method, **fields)
        except StatusError as error:
            self.assertEqual(self.revision(), before, "a refused request changed keys")
            return str(error)
        return ACCEPTED

    def expect(self, actual: object, *, kv: object, etcd: object = ACCEPTED) -> None:
        self.assertEqual(actual, kv if self.store.nodes else etcd)

    def put_65_mebibytes(self, lease: int = 0) -> None:
        for number in range(65):
            self.client.call("Put", key=b"%02d" % number, value=bytes(MEBIBYTE), lease=lease)

    def test_a_transaction_never_changes_a_key_twice(self) -> None:
        for branch in [
            [put(b"b"), delete(b"a", b"\0")],
            [delete(b"a", b"\0"), put(b"b")],
            [txn(put(b"b")), txn(delete(b"b"))],
        ]:
            self.client.call("Put", key=b"b")
            self.expect(self.outcome("Txn", success=branch), kv=DUPLICATE)

    def test_a_key_has_at_most_4_kibibytes(self) -> None:
        self.expect(self.outcome("Put", key=bytes(4097)), kv=TOO_LARGE)

    def test_the_keys_of_leases_and_replication_are_reserved(self) -> None:
        for key in (b"lease:0000000000000001", b"replicate:state", b"\xffu{replicate:state}a"):
            self.expect(self.outcome("Put", key=key).partition(":")[0], kv="INVALID_ARGUMENT")

    def test_a_value_alone_may_have_the_size_of_etcds_largest_request(self) -> None:
        self.expect(self.outcome("Put", key=b"a", value=bytes(REQUEST_BYTES_MAX)), kv=ACCEPTED, etcd=TOO_LARGE)
        self.assertEqual(self.outcome("Put", key=b"a", value=bytes(REQUEST_BYTES_MAX + 1)), TOO_LARGE)

    def test_a_transaction_has_at_most_32_levels(self) -> None:
        operation = put(b"a")
        for _ in range(31):
            operation = txn(operation)
        self.assertEqual(self.outcome("Txn", success=[operation]), ACCEPTED)
        self.expect(self.outcome("Txn", success=[txn(operation)]), kv=TOO_MANY)

    def test_a_transaction_has_at_most_32768_operations_and_compares(self) -> None:
        inner = txn(compare=[{"key": b"a"}] * 32)
        self.expect(self.outcome("Txn", failure=[txn(*[inner] * 32)] * 32), kv=TOO_MANY)

    def test_a_transaction_has_at_most_384_ranges(self) -> None:
        branch = [txn(compare=[ALL_KEYS] * 96)] * 4
        self.assertEqual(self.outcome("Txn", success=branch), ACCEPTED)
        self.expect(self.outcome("Txn", compare=[ALL_KEYS], success=branch).partition(":")[0], kv="INVALID_ARGUMENT")

    @long_tier("it creates 16,385 watches")
    def test_a_stream_has_at_most_16384_watches(self) -> None:
        stream = self.enterContext(closing(Stream(self.client, "Watch")))
        numbers = range(1, 16_386)
        for number in numbers:
            stream.send(create_request={"key": b"watched/%d" % number})
        self.expect([number for number in numbers if stream.receive().canceled], kv=[16_385], etcd=[])

    def test_a_request_deletes_more_than_64_mebibytes_as_in_etcd(self) -> None:
        self.put_65_mebibytes()
        self.assertEqual(self.client.call("DeleteRange", **ALL_KEYS).deleted, 65)

    @long_tier("it writes 100,001 keys")
    def test_a_request_compares_at_most_100000_keys_and_deletes_more(self) -> None:
        puts = [put(b"%06d" % number) for number in range(100_001)]
        for start in range(0, len(puts), OPERATIONS_MAX):
            self.client.call("Txn", success=puts[start : start + OPERATIONS_MAX])
        self.expect(self.outcome("Txn", compare=[{**ALL_KEYS, "version": 1}]), kv=TOO_LARGE)
        self.assertEqual(self.client.call("DeleteRange", **ALL_KEYS).deleted, 100_001)

    def test_a_lease_with_more_than_64_mebibytes_ends_in_several_revisions(self) -> None:
        lease = self.client.call("LeaseGrant", TTL=HOUR).ID
        self.put_65_mebibytes(lease)
        revoked = self.client.call("LeaseRevoke", ID=lease).header.revision
        poll(lambda: not self.client.call("Range", **ALL_KEYS, count_only=True).count, "the deletion of all keys")
        self.expect(self.revision() > revoked, kv=True, etcd=False)

    def test_history_older_than_the_retention_is_compacted(self) -> None:
        old = self.client.call("Put", key=b"a").header.revision
        self.client.call("Put", key=b"a")
        self.assertEqual(self.outcome("Range", key=b"a", revision=old), ACCEPTED)
        if self.store.nodes:
            kvctl(self.store.nodes, "keyspace", "update", "etcd", "--retention=1s")
            self.addCleanup(kvctl, self.store.nodes, "keyspace", "update", "etcd", "--retention=1h")
            poll(lambda: self.outcome("Range", key=b"a", revision=old).endswith("compacted"), "the compaction")
        self.assertEqual(self.outcome("Range", key=b"a", revision=old + 1), ACCEPTED)

    def test_a_stream_with_a_sort_target_but_no_order_equals_the_range(self) -> None:
        """A real etcd continues after the last key of a sorted chunk, and so skips or repeats keys."""
        self.client.call("Txn", success=[put(b"a", b"2"), put(b"b", b"1"), put(b"c", b"3")])
        request = pb.RangeRequest(**ALL_KEYS, sort_target="VALUE", limit=2)
        self.expect(self.client.send("RangeStream", request)[-1].range_response.count, kv=3, etcd=4)

    def test_a_client_cannot_raise_an_alarm(self) -> None:
        alarm = {"memberID": 1, "alarm": "NOSPACE"}
        self.addCleanup(self.client.call, "Alarm", action="DEACTIVATE", **alarm)
        self.expect(self.outcome("Alarm", action="ACTIVATE", **alarm).partition(":")[0], kv="UNIMPLEMENTED")


@long_tier(NEEDS_ETCD)
class RealEtcd(Differences):
    """etcd's side."""

    @classmethod
    def setUpClass(cls) -> None:
        cls.store = cls.enterClassContext(real_etcd())
