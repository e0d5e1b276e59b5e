"""Each client, when a consumer group or a keyspace is deleted and another one takes its name."""

import signal
import time
import unittest
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from drivers import (
    CHOSEN,
    ORDERED,
    FailedError,
    Handle,
    Json,
    clients,
    connect,
    create_keyspace,
    delete_keyspace,
    driver,
    fresh,
    fresh_name,
    nodes,
)
from nodes import WAIT_SECONDS, kvctl, until

# The lease of a member that the test suspends.
MEMBER_TTL_MS = 2000


@contextmanager
def drivers_suspended() -> Iterator[None]:
    for language in CHOSEN:
        driver(language).process.send_signal(signal.SIGSTOP)
    try:
        yield
    finally:
        for language in CHOSEN:
            driver(language).process.send_signal(signal.SIGCONT)


def results(member: Handle) -> Iterator[list[str] | FailedError]:
    """The keys of each delivery, and the errors, as a worker that ignores errors receives them."""
    deadline = time.monotonic() + WAIT_SECONDS
    while time.monotonic() < deadline:
        try:
            events = member.call("receive")["events"]
            member.call("acknowledge")
        except FailedError as error:
            yield error
        else:
            yield [event["key"] for event in events]
    raise AssertionError(f"the member of {member.language} did not get the expected result")


class Recreated(unittest.TestCase):
    """An operation in progress fails, and a new one follows the name."""

    def keyspace(self, *options: str) -> str:
        name = create_keyspace(*options)
        self.addCleanup(delete_keyspace, name)
        return name

    def recreate(self, name: str, *options: str) -> None:
        delete_keyspace(name)
        create_keyspace(*options, name=name)

    def assert_stale(self, member: Handle) -> None:
        for result in results(member):
            assert isinstance(result, FailedError), f"a member of the deleted group received {result}"
            if result.reason == "REFUSED":
                self.assertIn("deleted and created again", result.message)
                return

    def assert_receives(self, member: Handle, keys: list[str]) -> None:
        missing = set(keys)
        for result in results(member):
            if isinstance(result, list):
                self.assertLessEqual(set(result), set(keys))
                missing -= set(result)
            if not missing:
                return

    def test_a_suspended_member_cannot_acknowledge_for_the_next_group_of_its_name(self) -> None:
        orders, invoices = fresh("z"), fresh("z")
        keys = [f"{invoices}{number}" for number in range(20)]
        groups = [(kv.within(ORDERED), fresh_name()) for kv in clients()]
        old = [kv.make("consume", name=name, prefix=orders, partitions=2, ttl_ms=MEMBER_TTL_MS) for kv, name in groups]

        def replace_group(name: str) -> None:
            until(lambda: kvctl(nodes(), "-k", ORDERED, "consumer", "delete", name))
            kvctl(nodes(), "-k", ORDERED, "consumer", "read", name, f"--prefix={invoices}", "--parts=2", "--idle=1ms")

        with drivers_suspended():
            for _, name in groups:
                replace_group(name)
        groups[0][0].put_all(dict.fromkeys(keys, "v"))
        groups[0][0].put_all({f"{orders}{number}": "v" for number in range(20)})
        for (kv, name), stale in zip(groups, old, strict=True):
            with self.subTest(kv.language):
                self.addCleanup(stale.call, "leave")
                self.assert_stale(stale)
                # The stale member has not left, but holds no partition.
                new = kv.make("consume", name=name)
                self.addCleanup(new.call, "leave")
                self.assert_receives(new, keys)

    def test_a_member_continues_in_a_recreated_keyspace_only_with_the_same_definition(self) -> None:
        keyspace = self.keyspace("--shards=1", "--retention=1h")
        keys = [f"order/{number}" for number in range(40)]

        def join(kv: Handle, group: str, partitions: int) -> Handle:
            fields = {"name": f"{group}-{kv.language}", "prefix": "order/", "partitions": partitions}
            return kv.within(keyspace).make("consume", ttl_ms=600_000, **fields)

        old = [(kv, join(kv, "changed", 4), join(kv, "same", 2)) for kv in clients()]
        self.recreate(keyspace, "--shards=1", "--retention=1h")
        for kv in clients():
            for group in ("changed", "same"):
                join(kv, group, 2).call("leave")
        clients()[0].within(keyspace).put_all(dict.fromkeys(keys, "v"))
        for kv, changed, same in old:
            with self.subTest(kv.language):
                self.addCleanup(same.call, "leave")
                self.addCleanup(changed.call, "leave")
                self.assert_stale(changed)
                self.assert_receives(same, keys)
                new = join(kv, "changed", 2)
                self.addCleanup(new.call, "leave")
                self.assert_receives(new, keys)

    def test_a_read_only_transaction_does_not_apply_its_snapshot_to_the_next_keyspace(self) -> None:
        keyspace = self.keyspace("--shards=1", "--retention=1h")
        bank, accounts = clients()[0].within(keyspace), {"ann": "40", "bob": "60"}
        bank.put_all({"ann": "50", "bob": "50"})
        txns = [kv.within(keyspace).make("begin") for kv in clients()]
        for txn in txns:
            txn.value("ann")
        bank.put_all(accounts)
        for txn in txns:
            self.assertEqual([txn.value("bob"), txn.call("end")["state"], txn.value("ann")], ["60", "running", "40"])
        self.recreate(keyspace, "--shards=1", "--retention=1h")
        bank.put_all(accounts)
        for txn in txns:
            with self.subTest(txn.language):
                try:
                    # If the snapshot has timed out on a busy machine, the run reads the present and is validated.
                    self.assertEqual([txn.value("bob"), txn.call("end")["state"]], ["60", "running"])
                except FailedError as error:
                    self.assertEqual(error.reason, "REFUSED", error)
                    self.assertIn("deleted and created again", error.message)
                with suppress(FailedError):
                    txn.call("end", fail=True)

    def test_the_first_request_of_an_idle_client_reads_the_next_keyspace(self) -> None:
        keyspace = self.keyspace("--range", "--split=g")
        keys = ["a", "h", "z"]
        clients()[0].within(keyspace).put_all({"old1": "v", "old2": "v"})
        cursor = clients()[0].within(keyspace).call("scan_page", limit=1)["cursor"]
        requests: dict[str, Json] = {
            "scan": {},
            "scan_page": {},
            "get_many": {"keys": keys},
            "count": {},
            "delete_range": {"all": True, "dry_run": True},
            "begin": {},
        }
        # A request refreshes its client's routes, so each has its own client.
        idle = [(op, connect(language, nodes()).within(keyspace)) for language in CHOSEN for op in requests]
        for _, kv in idle:
            self.addCleanup(kv.call, "close")
            kv.keys()
        self.recreate(keyspace, "--range", "--split=m")
        clients()[0].within(keyspace).put_all(dict.fromkeys(keys, "v"))
        for op, kv in idle:
            with self.subTest(kv.language, op=op):
                if op == "begin":
                    txn = kv.make(op)
                    self.assertEqual([txn.keys(), txn.call("end")["state"]], [keys, "committed"])
                    self.assertEqual(kv.refusal("scan_page", cursor=cursor).reason, "CURSOR_MISMATCH")
                elif "entries" in (result := kv.call(op, **requests[op])):
                    self.assertEqual([entry["key"] for entry in result["entries"]], keys)
                else:
                    self.assertEqual(result["count" if op == "count" else "deleted"], len(keys))
