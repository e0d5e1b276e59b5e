"""Idle streams and waiting calls end when their user loses access, over gRPC and as JSON."""

import itertools
import unittest
from contextlib import closing

import grpc

from etcd_api import CHANNEL_OPTIONS, Client, Responses, StatusError, Stream, path_of
from etcd_json import Gateway
from etcd_scenarios import HOUR
from nodes import kvctl, until
from stores import PASSWORD, Store, kv_stores, kvctl_with_password
from tiers import HANG_SECONDS

SNAPSHOT_MEBIBYTES = 16
DENIED = "etcdserver: permission denied"
INVALID_TOKEN = "etcdserver: invalid auth token"


class LostAccess(unittest.TestCase):
    """Each test has its own user, with one role to read and one to write, and a lock of that name that `root` holds."""

    store: Store
    numbers = itertools.count()

    @classmethod
    def setUpClass(cls) -> None:
        cls.store = cls.enterClassContext(kv_stores(["store"], size=1, secure=True))["store"]

    def setUp(self) -> None:
        nodes, root = self.store.nodes, self.store.clients[0]
        self.user = f"user{next(self.numbers)}"
        self.name = self.user.encode()
        for verb in ("read", "write"):
            kvctl(nodes, "role", "create", f"{self.user}-{verb}", f"--grant={verb}:store:{self.user}")
        roles = [f"--role={self.user}-{verb}" for verb in ("read", "write")]
        kvctl_with_password(nodes, PASSWORD, "user", "create", self.user, *roles)
        self.leader = root.call("Campaign", name=self.name, lease=root.call("LeaseGrant", TTL=HOUR).ID).leader
        client = root.with_token(root.call("Authenticate", name=self.user, password=PASSWORD).token)
        self.client = client
        senders: list[Client | Gateway] = [client, Gateway(client.address, self.store.tls, client.token)]

        self.watches = [sender.start("Watch", create_request={"key": self.name}) for sender in senders]
        self.observers = [sender.start("Observe", name=self.name) for sender in senders]
        self.waiters = [
            sender.start(method, name=self.name, lease=client.call("LeaseGrant", TTL=HOUR).ID)
            for sender, method in itertools.product(senders, ("Lock", "Campaign"))
        ]
        self.renewals, self.emptied = Stream(client, "LeaseKeepAlive"), Stream(client, "Watch")
        streams = [*self.watches, *self.observers, self.renewals, self.emptied]
        for call in (*streams, *self.waiters):
            self.enterContext(closing(call))
        self.renewals.send(ID=client.call("LeaseGrant", TTL=HOUR).ID)
        self.emptied.send(create_request={"key": self.name})
        for stream in streams:
            stream.receive()
        self.emptied.send(cancel_request={})
        self.assertTrue(self.emptied.receive().canceled)
        self.await_queue(1 + len(self.waiters))

    def await_queue(self, length: int) -> None:
        queue = {"key": self.name + b"/", "range_end": self.name + b"0"}
        until(lambda: self.assertEqual(self.store.clients[0].call("Range", **queue).count, length))

    def assert_end(self, error: str, *calls: Responses) -> None:
        for call in calls:
            self.assertRaisesRegex(StatusError, error, call.receive)
        # The waiters' keys would block the lock for an hour.
        self.await_queue(1)

    def assert_readers_end(self, error: str) -> None:
        for watch in self.watches:
            self.assertTrue(watch.receive().canceled)
        self.assert_end(error, *self.watches, *self.observers, *self.waiters, self.emptied)

    def test_a_snapshot_ends_before_its_slow_reader_has_all_data(self) -> None:
        root = self.store.clients[0]
        for number in range(SNAPSHOT_MEBIBYTES):
            root.call("Put", key=b"large%d" % number, value=bytes(1 << 20))
        kvctl(self.store.nodes, "user", "update", self.user, "--add-role=reader")
        assert self.store.ca_file
        tls = grpc.ssl_channel_credentials(self.store.ca_file.read_bytes())
        # The client's window stays small, so the node waits for the reader.
        with grpc.secure_channel(root.address, tls, [*CHANNEL_OPTIONS, ("grpc.http2.bdp_probe", 0)]) as channel:
            start: grpc.UnaryStreamMultiCallable[bytes, bytes] = channel.unary_stream(path_of("Snapshot"))
            pieces = start(b"", timeout=HANG_SECONDS, metadata=self.client.metadata())
            next(pieces)
            kvctl(self.store.nodes, "user", "update", self.user, "--remove-role=reader")
            self.assertRaisesRegex(grpc.RpcError, DENIED, list, pieces)

    def test_a_deleted_user_loses_all_calls(self) -> None:
        kvctl(self.store.nodes, "user", "delete", self.user)
        self.assert_readers_end(INVALID_TOKEN)
        self.assert_end(INVALID_TOKEN, self.renewals)

    def test_a_user_that_may_no_longer_read_keeps_only_its_renewals(self) -> None:
        kvctl(self.store.nodes, "role", "delete", f"{self.user}-read")
        self.assert_readers_end(DENIED)
        self.renewals.send(ID=1)
        self.assertEqual(self.renewals.receive().ID, 1)

    def test_a_user_that_may_no_longer_write_keeps_its_watches_and_observers(self) -> None:
        kvctl(self.store.nodes, "role", "delete", f"{self.user}-write")
        self.assert_end(DENIED, self.renewals, *self.waiters)
        self.store.clients[0].call("Put", key=self.name)
        self.store.clients[0].call("Proclaim", leader=self.leader, value=b"new")
        self.assertEqual([len(watch.receive().events) for watch in self.watches], [1, 1])
        self.assertEqual([observer.receive().kv.value for observer in self.observers], [b"new", b"new"])
