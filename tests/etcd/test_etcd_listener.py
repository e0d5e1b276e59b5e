"""The etcd port itself: which keyspaces it creates, its HTTP endpoints, its connections, and very large responses."""

import base64
import hashlib
import http.client
import json
import tempfile
import unittest
from contextlib import closing
from pathlib import Path

import grpc

from etcd_api import ALL_KEYS, CHANNEL_OPTIONS, Client, StatusError, Stream
from kubernetes_store import USER, issue_client_certificate
from nodes import BINARIES, await_catalog, cluster, kvctl, run
from ports import spare_port
from stores import write_ca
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

    def test_the_last_common_name_of_a_certificate_is_its_user(self) -> None:
        directory = Path(self.enterContext(tempfile.TemporaryDirectory()))
        issue_client_certificate(directory)
        port = spare_port()
        client_ca = directory / "client-ca.crt"
        flag = f"--tls-client-ca={client_ca}"
        nodes = self.enterContext(cluster(flag, size=1, shards=1, secure=True, etcd={"etcd": port}))
        kvctl(nodes, "keyspace", "create", "etcd", "--etcd")
        for user in ("bank", "shop"):
            kvctl(nodes, "role", "create", user, f"--grant=read:etcd:{user}")
            kvctl(nodes, "user", "create", user, "--no-password", f"--role={user}")
        await_catalog(nodes)
        key = directory / "client.key"
        issuer = ("-CA", client_ca, "-CAkey", directory / "client-ca.key", "-addext", "basicConstraints=CA:FALSE")
        certificate = run("openssl", "req", "-x509", "-key", key, "-subj", "/DC=example/CN=bank/CN=shop", *issuer)
        tls = grpc.ssl_channel_credentials(write_ca(nodes[0]).read_bytes(), key.read_bytes(), certificate.encode())
        client = self.connect(f"{nodes[0].host}:{port}", tls)
        self.assertEqual(client.call("Range", key=b"shop").count, 0)
        self.assertRaisesRegex(StatusError, "permission denied", client.call, "Range", key=b"bank")

    def test_the_authority_of_go_client_3_5_0_is_served(self) -> None:
        port = spare_port()
        (node,) = self.enterContext(cluster(size=1, shards=1, etcd={"etcd": port}))
        client = self.connect(f"{node.host}:{port}")
        client.await_ready()
        client.close()
        authority = ("grpc.default_authority", f"#initially=[{client.address};{client.address}]")
        client.channel = grpc.insecure_channel(client.address, [*CHANNEL_OPTIONS, authority])
        for value in (b"a", b"\x41\x01#" * 100_000, b"b"):
            client.call("Put", key=b"key", value=value)
            self.assertEqual(client.call("Range", key=b"key").kvs[0].value, value)

    def test_the_gateway_streams_a_snapshot(self) -> None:
        port = spare_port()
        (node,) = self.enterContext(cluster(size=1, shards=1, etcd={"etcd": port}))
        client = self.connect(f"{node.host}:{port}")
        client.await_ready()
        value = b"value" * 200_000
        client.call("Put", key=b"key", value=value)
        with closing(http.client.HTTPConnection(client.address, timeout=HANG_SECONDS)) as connection:
            connection.request("POST", "/v3/maintenance/snapshot", "{}")
            results = [json.loads(line)["result"] for line in connection.getresponse()]
        *parts, checksum = (base64.b64decode(result["blob"]) for result in results)
        self.assertEqual(b"".join(parts).count(value), 1)
        self.assertEqual(hashlib.sha256(b"".join(parts)).digest(), checksum)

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
