"""Creates, lists and deletes keyspaces with each client, against `kv-node --dev` and against a cluster."""

import json
import unittest
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor

from drivers import (
    CHOSEN,
    LONG_TIMEOUTS,
    FailedError,
    Handle,
    Json,
    clients,
    connect,
    fresh_name,
    nodes,
    start_dev_node,
)
from nodes import NET, WAIT_SECONDS, Node, await_catalog, kvctl, until
from ports import grpc_port
from relay import Relay

# The Rust client exposes the admin API itself.
LANGUAGES = [language for language in CHOSEN if language != "rust"]


def listed(kv: Handle, name: str) -> Json | None:
    return next((info for info in kv.call("keyspaces")["keyspaces"] if info["name"] == name), None)


class DeletedKeyspace(unittest.TestCase):
    """Also for the Rust client."""

    def test_a_client_with_cached_routes_reports_the_deletion_instead_of_timing_out(self) -> None:
        name = fresh_name()
        kvctl(nodes(), "keyspace", "create", name, "--shards=1")
        await_catalog(nodes())
        for kv in clients():
            kv.within(name).put("key", "value")
        kvctl(nodes(), "keyspace", "delete", name, "--yes")
        until(lambda: self.assertNotIn(name, kvctl(nodes(), "keyspace", "list")))
        await_catalog(nodes())
        for kv, sent in [(kv, kv.within(name).send("put", key="key", value="late")) for kv in clients()]:
            with self.subTest(kv.language):
                with self.assertRaises(FailedError) as raised:
                    sent.result(WAIT_SECONDS)
                self.assertEqual(raised.exception.reason, "KEYSPACE_NOT_FOUND")


@unittest.skipUnless(LANGUAGES, "KV_CLIENTS names only the Rust client")
class Keyspaces(unittest.TestCase):
    """Each test runs for all languages at once."""

    node: Node

    @classmethod
    def setUpClass(cls) -> None:
        cls.node = start_dev_node(f"{NET}.61")
        cls.addClassCleanup(cls.node.kill)

    def connect_all(self, of: list[Node]) -> list[Handle]:
        connected = [connect(language, of) for language in LANGUAGES]
        for kv in connected:
            self.addCleanup(kv.call, "close")
        return connected

    def for_each(self, test: Callable[[Handle, str], None], given: list[Handle] | None = None) -> None:
        """Calls `test` with each client and an unused keyspace name."""
        connected = given or self.connect_all([self.node])
        with ThreadPoolExecutor(len(connected)) as pool:
            for kv, future in [(kv, pool.submit(test, kv, fresh_name())) for kv in connected]:
                with self.subTest(kv.language):
                    future.result()

    def assert_refused(self, error: FailedError, reason: str) -> None:
        self.assertEqual((error.reason, error.outcome), (reason, "NOT_APPLIED"), error)

    def send_without_reply(self, kv: Handle, op: str, name: str, **fields: object) -> tuple[Future[Json], Relay]:
        """Sends a change from a new client. The reply is lost, and so are all others until the relay is reset."""
        relay = Relay(self.node.host, grpc_port())
        self.addCleanup(relay.close)
        client = Handle(kv.language).make("connect", endpoints=[relay.address], **LONG_TIMEOUTS)
        self.addCleanup(client.call, "close")
        relay.drop_replies_from(name.encode())
        return client.send(op, name=name, **fields), relay

    def assert_outcome_unknown(self, sent: Future[Json]) -> None:
        with self.assertRaises(FailedError) as raised:
            sent.result(WAIT_SECONDS)
        self.assertEqual((raised.exception.reason, raised.exception.outcome), ("OUTCOME_UNKNOWN", "UNKNOWN"))

    def test_a_keyspace_has_fast_failover_unless_it_opts_out(self) -> None:
        def test(kv: Handle, name: str) -> None:
            for is_off in (False, True):
                kv.call("create_keyspace", name=name, shards=1, without_fast_failover=is_off)
                described = json.loads(kvctl([self.node], "-o", "json", "keyspace", "describe", name))
                self.assertEqual(described["keyspace"]["fast_failover"], not is_off)
                kv.call("delete_keyspace", name=name)

        self.for_each(test)

    def test_a_keyspace_is_usable_and_listed_with_its_options_until_it_is_deleted(self) -> None:
        def test(kv: Handle, name: str) -> None:
            kv.call("create_keyspace", name=name, kind="range", split_keys=["g", "\xff"], replicas=1, retention_ms=1500)
            expected = {"name": name, "kind": "range", "shards": 3, "replicas": 1, "retention_ms": 2000}
            self.assertEqual(listed(kv, name), expected)
            kv.within(name).put_all({"z": "1", "a": "2"})
            self.assertEqual(kv.within(name).keys(), ["a", "z"])
            names = [info["name"] for info in kv.call("keyspaces")["keyspaces"]]
            self.assertEqual(names, sorted(set(names) - {"system"}))
            self.assertEqual(kv.call("delete_keyspace", name=name), {"existed": True})
            self.assertIsNone(listed(kv, name))
            self.assertEqual(kv.call("delete_keyspace", name=name), {"existed": False})

        self.for_each(test)

    def test_a_name_can_be_reused_at_once_in_a_cluster(self) -> None:
        def test(kv: Handle, name: str) -> None:
            for kind in ("hash", "range"):
                kv.call("create_keyspace", name=name, kind=kind, shards=1)
                self.assertEqual(kv.within(name).keys(), [])
                kv.within(name).put("key", kind)
                self.assertEqual(kv.within(name).keys(), ["key"])
                kv.call("delete_keyspace", name=name)

        self.for_each(test, self.connect_all(nodes()))

    def test_an_existing_keyspace_is_accepted_only_on_request_and_stays_unchanged(self) -> None:
        def test(kv: Handle, name: str) -> None:
            racing = [kv.send("create_keyspace", name=name, shards=2, if_not_exists=True) for _ in range(3)]
            self.assertEqual([sent.result(WAIT_SECONDS) for sent in racing], [{}] * 3)
            kv.within(name).put("key", "kept")
            self.assert_refused(kv.refusal("create_keyspace", name=name, shards=2), "ALREADY_EXISTS")
            other_kind = kv.refusal("create_keyspace", name=name, kind="range", if_not_exists=True)
            self.assert_refused(other_kind, "ALREADY_EXISTS")
            kv.call("create_keyspace", name=name, shards=1, if_not_exists=True)
            expected = {"name": name, "kind": "hash", "shards": 2, "replicas": 1, "retention_ms": 0}
            self.assertEqual((listed(kv, name), kv.within(name).value("key")), (expected, "kept"))

        self.for_each(test)

    def test_an_invalid_option_is_named_and_creates_nothing(self) -> None:
        def test(kv: Handle, name: str) -> None:
            for field, value in (("name", "No Such"), ("name", "system"), ("replicas", 3), ("shards", -1)):
                error = kv.refusal("create_keyspace", **{"name": name, field: value})
                self.assert_refused(error, "INVALID_REQUEST")
                self.assertIn(field, error.message)
            self.assertIsNone(listed(kv, name))

        self.for_each(test)

    def test_a_creation_with_a_lost_reply_is_resent_only_with_if_not_exists(self) -> None:
        def test(kv: Handle, name: str) -> None:
            sent, relay = self.send_without_reply(kv, "create_keyspace", name, shards=1)
            until(lambda: self.assertIsNotNone(listed(kv, name)))
            relay.reset()
            self.assert_outcome_unknown(sent)
            other = fresh_name()
            sent, relay = self.send_without_reply(kv, "create_keyspace", other, shards=1, if_not_exists=True)
            until(lambda: self.assertIsNotNone(listed(kv, other)))
            relay.reset()
            self.assertEqual(sent.result(WAIT_SECONDS), {})

        self.for_each(test)

    def test_a_deletion_with_a_lost_reply_spares_the_next_keyspace_of_that_name(self) -> None:
        def test(kv: Handle, name: str) -> None:
            kv.call("create_keyspace", name=name, shards=1)
            sent, relay = self.send_without_reply(kv, "delete_keyspace", name)
            until(lambda: self.assertIsNone(listed(kv, name)))
            kv.call("create_keyspace", name=name, shards=1)
            kv.within(name).put("key", "kept")
            relay.reset()
            self.assert_outcome_unknown(sent)
            self.assertEqual(kv.within(name).value("key"), "kept")

        self.for_each(test)

    def test_a_client_deletes_nothing_in_another_cluster_at_the_same_address(self) -> None:
        node = start_dev_node(f"{NET}.62")
        self.addCleanup(node.kill)
        connected = self.connect_all([node])
        node.kill()
        node.start()
        node.await_probes()
        kvctl([node], "keyspace", "create", "spared")

        def is_refused(kv: Handle) -> None:
            error = kv.refusal("delete_keyspace", name="spared", timeout_ms=500)
            self.assertEqual(error.outcome, "NOT_APPLIED")
            self.assertIn("another cluster", error.message)

        self.for_each(lambda kv, _: until(lambda: is_refused(kv)), connected)
        self.assertIn("spared", kvctl([node], "keyspace", "list"))
