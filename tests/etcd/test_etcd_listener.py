"""The etcd port itself: which keyspaces it creates, its HTTP endpoints, and a list beyond the request budget."""

import http.client
import json
import tempfile
import unittest
from contextlib import closing
from pathlib import Path

import grpc

from etcd_api import ALL_KEYS, Client, StatusError, Stream
from kubernetes_store import USER, issue_client_certificate
from nodes import BINARIES, await_catalog, cluster, kvctl, run
from ports import spare_port
from tiers import HANG_SECONDS


def http_get(client: Client, path: str) -> tuple[int, bytes]:
    with closing(http.client.HTTPConnection(client.address, timeout=HANG_SECONDS)) as connection:
        connection.request("GET", path)
        response = connection.getresponse()
        return response.status, response.read()


class Listener(unittest.TestCase):
    """Each test starts one node."""

    def connect(self, address: str, credentials: grpc.ChannelCredentials | None = None) -> Client:
        return self.enterContext(closing(Client(address, credentials)))

    def test_first_use_creates_a_keyspace_only_once(self) -> None:
        ports = {"etcd": spare_port(), "default": spare_port()}
        nodes = self.enterContext(cluster(size=1, shards=1, etcd=ports))
        client, native = (self.connect(f"{nodes[0].host}:{port}") for port in ports.values())
        self.assertRaisesRegex(StatusError, "is not an etcd keyspace", native.call, "Status")
        client.await_ready()
        self.assertEqual(json.loads(http_get(client, "/version")[1])["etcdserver"], "3.7.0")
        probes = ["/health", "/readyz", "/livez", "/metrics"]
        self.assertEqual([http_get(client, path)[0] for path in probes], [200, 200, 200, 404])
        watch = self.enterContext(closing(Stream(client, "Watch")))
        watch.send(create_request=ALL_KEYS)
        self.assertTrue(watch.receive().created)

        kvctl(nodes, "keyspace", "delete", "etcd", "--yes")
        self.assertRaisesRegex(StatusError, "FAILED_PRECONDITION", watch.receive)
        self.assertRaisesRegex(StatusError, "kvctl keyspace create etcd --etcd", client.call, "Put", key=b"a")
        self.assertEqual([http_get(client, path)[0] for path in probes], [503, 503, 200, 404])

    def test_a_secure_cluster_creates_no_keyspace(self) -> None:
        directory = Path(self.enterContext(tempfile.TemporaryDirectory()))
        issue_client_certificate(directory)
        port = spare_port()
        client_ca = f"--tls-client-ca={directory / 'client-ca.crt'}"
        nodes = self.enterContext(cluster(client_ca, size=1, shards=1, secure=True, etcd={"etcd": port}))
        kvctl(nodes, "user", "create", USER, "--no-password")
        await_catalog(nodes)
        secret = nodes[0].env["KV_CLUSTER_SECRET_FILE"]
        ca = run(BINARIES / "kvctl", "cluster-secret", "--show", secret, "--certificate").encode()
        key, certificate = ((directory / name).read_bytes() for name in ("client.key", "client.crt"))
        for credentials, error in [
            (grpc.ssl_channel_credentials(ca), "etcdserver: user name is empty"),
            (grpc.ssl_channel_credentials(ca, key, certificate), "kvctl keyspace create etcd --etcd"),
        ]:
            client = self.connect(f"{nodes[0].host}:{port}", credentials)
            self.assertRaisesRegex(StatusError, error, client.call, "Put", key=b"a")

    def test_an_unpaged_list_may_have_100_mebibytes(self) -> None:
        port = spare_port()
        (node,) = self.enterContext(cluster(size=1, shards=1, etcd={"etcd": port}))
        client = self.connect(f"{node.host}:{port}")
        client.await_ready()
        keys = [bytes([number]) for number in range(100)]
        for key in keys:
            client.call("Put", key=key, value=key * (1 << 20))
        listed = client.call("Range", **ALL_KEYS).kvs
        self.assertEqual([kv.key for kv in listed if kv.value == kv.key * (1 << 20)], keys)
