"""The responses that depend on the servers and so cannot be compared with etcd's, and the unserved methods."""

import itertools
import json
import random
import re
import unittest
from contextlib import closing

from etcd_api import Client, StatusError, path_of, pb
from etcd_scenarios import HOUR, read
from nodes import BINARIES, Node, await_catalog, cluster, kvctl, run, until
from ports import spare_port
from quorum_scenario import probe

UNSERVED = {
    "etcdserverpb.Cluster": "MemberAdd MemberRemove MemberUpdate MemberPromote",
    "etcdserverpb.Maintenance": "Hash HashKV MoveLeader Downgrade",
    "etcdserverpb.Auth": """AuthEnable AuthDisable
        UserAdd UserGet UserList UserDelete UserChangePassword UserGrantRole UserRevokeRole
        RoleAdd RoleGet RoleList RoleDelete RoleGrantPermission RoleRevokePermission""",
}
QUOTA_BYTES = 100_000
NOSPACE = pb.AlarmMember(alarm="NOSPACE").alarm


class Maintenance(unittest.TestCase):
    """Three nodes serve `etcd`, which is created on first use, and `limited`, which belongs to a tenant."""

    nodes: list[Node]
    clients: dict[str, list[Client]]

    @classmethod
    def setUpClass(cls) -> None:
        ports = {"etcd": spare_port(), "limited": spare_port()}
        cls.nodes = cls.enterClassContext(cluster(shards=1, etcd=ports, balancing=False))
        kvctl(cls.nodes, "tenant", "create", "small")
        kvctl(cls.nodes, "keyspace", "create", "limited", "--etcd", "--tenant=small")
        await_catalog(cls.nodes)
        cls.clients = {
            name: [cls.enterClassContext(closing(Client(f"{node.host}:{port}"))) for node in cls.nodes]
            for name, port in ports.items()
        }
        for client in itertools.chain(*cls.clients.values()):
            client.await_ready()

    def refusal(self, path: str, request: bytes = b"") -> StatusError:
        with self.assertRaises(StatusError) as raised:
            self.clients["etcd"][0].send_bytes(path, request)
        return raised.exception

    def test_status_describes_the_shard(self) -> None:
        revision = self.clients["etcd"][0].call("Put", key=b"a").header.revision

        def check() -> None:
            (shard,) = json.loads(kvctl(self.nodes, "-o", "json", "shard", "list", "etcd"))["shards"]
            for client in self.clients["etcd"]:
                status = client.call("Status")
                self.assertEqual((status.version, status.errors, status.isLearner), ("3.7.0", [], False))
                self.assertEqual((status.header.revision, status.leader), (revision, shard["leader_node"]))
                self.assertTrue(0 < status.raftTerm == status.header.raft_term, status)
                self.assertTrue(0 < status.raftAppliedIndex <= status.raftIndex, status)
                self.assertTrue(0 < status.dbSizeInUse <= status.dbSize, status)

        until(check)

    def test_each_keyspace_has_one_cluster_id_of_its_own(self) -> None:
        (first,), (second,) = (
            {client.call("Range", key=b"a").header.cluster_id for client in clients}
            for clients in self.clients.values()
        )
        self.assertEqual(len({0, first, second}), 3)

    def test_the_member_list_has_the_keyspaces_endpoints(self) -> None:
        def check() -> None:
            for clients in self.clients.values():
                expected = {one.call("Status").header.member_id: [f"http://{one.address}"] for one in clients}
                for client, linearizable in itertools.product(clients, (False, True)):
                    members = client.call("MemberList", linearizable=linearizable).members
                    self.assertEqual({member.ID: member.clientURLs for member in members}, expected)
                    self.assertEqual(len({member.name for member in members}), len(self.nodes))

        until(check)

    def test_the_servers_choose_distinct_positive_lease_ids(self) -> None:
        clients = self.clients["etcd"]
        leases = {client.call("LeaseGrant", TTL=HOUR).ID for client in clients * 10}
        self.assertEqual(sum(lease > 0 for lease in leases), 30)
        self.assertEqual({lease.ID for lease in clients[0].call("LeaseLeases").leases}, leases)

    def test_a_serializable_read_finds_an_acknowledged_revision_at_every_node(self) -> None:
        """Go's STM reads like this, and does not retry if a follower lags."""
        for writer, reader in list(itertools.permutations(self.clients["etcd"], 2)) * 5:
            revision = writer.call("Put", key=b"a").header.revision
            (found,) = reader.call("Txn", success=[read(b"a", revision=revision, serializable=True)]).responses
            self.assertEqual(found.response_range.kvs[0].mod_revision, revision)

    def test_defragment_succeeds_and_changes_nothing(self) -> None:
        for client in self.clients["etcd"]:
            old = client.call("Put", key=b"a", value=b"old").header.revision
            client.call("Put", key=b"a", value=b"new")
            client.call("Defragment")
            found = client.call("Range", key=b"a", revision=old)
            self.assertEqual((found.header.revision, found.kvs[0].value), (old + 1, b"old"))

    def test_the_alarm_lasts_while_the_quota_is_exceeded(self) -> None:
        clients = self.clients["limited"]
        self.assertFalse(clients[0].call("Alarm").alarms)
        clients[0].call("Put", key=b"small")
        clients[0].call("Put", key=b"large", value=random.Random(0).randbytes(10 * QUOTA_BYTES))
        kvctl(self.nodes, "tenant", "update", "small", f"--bytes={QUOTA_BYTES}")

        def check_full() -> None:
            for client in clients:
                client.call("Alarm", action="DEACTIVATE", alarm=NOSPACE)
                self.assertEqual([one.alarm for one in client.call("Alarm").alarms], [NOSPACE])
                status = client.call("Status")
                self.assertEqual(status.dbSizeQuota, QUOTA_BYTES)
                self.assertIn("alarm:NOSPACE", "".join(status.errors))
                with self.assertRaisesRegex(OSError, "^RESOURCE_EXHAUSTED: etcdserver: mvcc: database space exceeded$"):
                    client.call("Put", key=b"more")

        until(check_full)
        for path in ("/health", "/health?serializable=true"):
            self.assertRegex(probe(clients[0], path), "^503 .*ALARM NOSPACE")
        for path in ("/health?exclude=NOSPACE", "/readyz", "/livez"):
            self.assertRegex(probe(clients[0], path), "^200 ")
        self.assertFalse(clients[0].call("Alarm", alarm="CORRUPT").alarms)
        self.assertFalse(self.clients["etcd"][0].call("Alarm").alarms)
        deletion = clients[0].call("DeleteRange", key=b"small")
        self.assertEqual(deletion.deleted, 1)
        clients[0].call("Compact", revision=deletion.header.revision)
        kvctl(self.nodes, "tenant", "update", "small", "--bytes=0")
        until(lambda: [client.call("Put", key=b"more") for client in clients])
        self.assertFalse(clients[0].call("Alarm").alarms)

    def test_each_unserved_method_names_an_existing_kvctl_command(self) -> None:
        requests = {f"/{service}/{method}": b"" for service, methods in UNSERVED.items() for method in methods.split()}
        requests[path_of("Alarm")] = pb.AlarmRequest(action="ACTIVATE", alarm=NOSPACE).SerializeToString()
        for path, request in requests.items():
            with self.subTest(path):
                error = self.refusal(path, request)
                self.assertEqual(error.code, "UNIMPLEMENTED")
                (command,) = re.findall(r"`kvctl ([^`]+)`", error.text)
                self.assertIn(f"Usage: kvctl {command} ", run(BINARIES / "kvctl", *command.split(), "--help"))

    def test_the_port_serves_no_native_method(self) -> None:
        for path in ("/kv.v1.KvService/Get", "/kv.admin.v1.AdminService/CreateKeyspace"):
            self.assertEqual(self.refusal(path).code, "UNIMPLEMENTED")
