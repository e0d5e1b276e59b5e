"""The JSON gateway's connections and protections. gateway_scenarios.py compares its responses with etcd's."""

import http.client
import json
import shutil
import ssl
import subprocess
import tempfile
import unittest
from collections.abc import Mapping
from contextlib import closing
from functools import partial
from pathlib import Path

from etcd_api import ALL_KEYS, StatusError
from etcd_json import Gateway, JsonCall
from kubernetes_store import USER, issue_client_certificate
from nodes import Json, Node, await_catalog, cluster, get, kvctl, run, until
from ports import http_port, spare_port
from stores import PASSWORD, kvctl_with_password, write_ca
from tiers import HANG_SECONDS, long_tier

KEY = b'{"key":"YQ=="}'
WATCH = b'{"create_request":%s}' % KEY
CROSS_ORIGIN_HEADERS = [{"Origin": "http://page.test"}, {"Origin": "null"}, {"Sec-Fetch-Site": "same-site"}]
NEEDS_CURL = "it needs curl, which the gate does not install"


def read(connection: http.client.HTTPConnection) -> tuple[int, Json]:
    response = connection.getresponse()
    assert not any(name.lower().startswith("access-control") for name in response.headers)
    return response.status, json.load(response)


def post(gateway: Gateway, route: str, body: bytes, headers: Mapping[str, str] | None = None) -> tuple[int, Json]:
    with closing(gateway.request(f"/v3/{route}", body, headers=headers)) as connection:
        return read(connection)


def curl(*arguments: str) -> list[str]:
    if not shutil.which("curl"):
        raise unittest.SkipTest("curl is not installed")
    return ["curl", "--silent", "--no-buffer", "--noproxy", "*", "--max-time", str(HANG_SECONDS), *arguments]


class Insecure(unittest.TestCase):
    """One node without authentication."""

    node: Node
    gateway: Gateway

    @classmethod
    def setUpClass(cls) -> None:
        port = spare_port()
        (cls.node,) = cls.enterClassContext(cluster("--http-hosts=kv.test", size=1, shards=1, etcd={"etcd": port}))
        cls.gateway = Gateway(f"{cls.node.host}:{port}")

    def setUp(self) -> None:
        until(lambda: self.gateway.call("DeleteRange", **ALL_KEYS))

    def await_watches(self, count: int) -> None:
        url = f"http://{self.node.host}:{http_port()}/metrics"
        until(lambda: self.assertIn(f"\nkv_etcd_watches {count}\n", get(url)))

    def await_keys(self, count: int) -> None:
        until(lambda: self.assertEqual(self.gateway.call("Range", **ALL_KEYS).count, count))

    def lock_request(self) -> bytes:
        return b'{"name":"bA==","lease":%d}' % self.gateway.call("LeaseGrant", TTL=3600).ID

    def test_a_web_page_cannot_write(self) -> None:
        for headers in [*CROSS_ORIGIN_HEADERS, {"Host": "rebound.test", "Origin": "http://rebound.test"}]:
            self.assertEqual(post(self.gateway, "kv/put", KEY, headers)[0], 403, headers)
        self.await_keys(0)
        self.assertEqual(post(self.gateway, "kv/put", KEY, {"Host": "kv.test:2379"})[0], 200)

    def test_a_connection_is_reused_after_streams_and_errors(self) -> None:
        connection = self.enterContext(closing(self.gateway.request("/version", b"", "GET")))
        first_socket = connection.sock
        read(connection)
        for route, body, status, text in [
            ("lease/keepalive", b"{}", 200, "result"),
            ("lease/keepalive", b"{]", 400, "invalid JSON"),
            ("watch", b"x", 400, "invalid JSON"),
            ("kv/put", b'{"key":"?"}', 400, "expected a base64 string in `key`"),
            ("auth/authenticate", b"{" + b" " * 100_000, 400, "request is too large"),
            ("maintenance/hash", b" " * 100_000, 501, "kvctl shard check"),
            ("kv/put", KEY, 200, "revision"),
        ]:
            connection.request("POST", f"/v3/{route}", body)
            self.assertRegex(str(read(connection)), f"^.{status}, .*{text}")
        self.assertIs(connection.sock, first_socket)

    def test_a_watch_takes_further_requests_until_its_client_disconnects(self) -> None:
        connection = self.gateway.request("/v3/watch", b"", headers={"Transfer-Encoding": "chunked"})
        with closing(JsonCall("Watch", connection)) as watch:
            for watch_id in range(2):
                connection.send(b"%x\r\n%s\r\n" % (len(WATCH), WATCH))
                self.assertEqual(watch.receive().watch_id, watch_id)
            self.await_watches(2)
        self.await_watches(0)

    def test_a_disconnect_ends_a_watch_and_the_wait_for_a_lock(self) -> None:
        post(self.gateway, "lock/lock", self.lock_request())
        with (
            closing(self.gateway.request("/v3/watch", WATCH)) as watch,
            closing(self.gateway.request("/v3/lock/lock", self.lock_request())),
            watch.getresponse() as response,
        ):
            self.assertIn(b'"created":true', response.readline())
            self.await_keys(2)
        self.await_keys(1)
        self.await_watches(0)

    def test_a_deadline_ends_a_watch_and_the_wait_for_a_lock(self) -> None:
        headers, error = {"Grpc-Timeout": "200m"}, {"code": 4, "message": "context deadline exceeded"}
        post(self.gateway, "lock/lock", self.lock_request())
        self.assertEqual(post(self.gateway, "lock/lock", self.lock_request(), headers), (504, error))
        self.await_keys(1)
        with closing(self.gateway.request("/v3/watch", WATCH, headers=headers)) as watch:
            self.assertEqual(json.loads(watch.getresponse().read().splitlines()[-1]), {"error": error})

    def test_large_lists_and_revisions_arrive_whole(self) -> None:
        values = [bytes([number]) * 300_000 for number in range(10)]
        for value in values:
            self.gateway.call("Put", key=value[:1], value=value)
        self.assertEqual([kv.value for kv in self.gateway.call("Range", **ALL_KEYS).kvs], values)
        with closing(self.gateway.start("Watch", create_request={**ALL_KEYS, "prev_kv": True})) as watch:
            watch.receive()
            deleted = self.gateway.call("DeleteRange", **ALL_KEYS, prev_kv=True)
            self.assertEqual([kv.value for kv in deleted.prev_kvs], values)
            self.assertEqual([event.prev_kv.value for event in watch.receive().events], values)

    def test_shutdown_ends_a_watch_with_an_error_and_waits_for_no_stalled_client(self) -> None:
        self.enterContext(closing(self.gateway.request("/v3/kv/put", b"{", headers={"Content-Length": "2"})))
        watch = self.enterContext(closing(self.gateway.start("Watch", create_request=ALL_KEYS)))
        watch.receive()
        self.addCleanup(self.node.start)
        self.node.stop()
        self.assertRaisesRegex(StatusError, "UNAVAILABLE.*server stopped", watch.receive)

    @long_tier(NEEDS_CURL)
    def test_http2_serves_calls_and_streams(self) -> None:
        url, command = f"http://{self.gateway.address}/v3", curl("--http2-prior-knowledge", "--data")
        value = "A" * 2_000_000
        with subprocess.Popen([*command, WATCH.decode(), f"{url}/watch"], stdout=subprocess.PIPE) as watch:
            assert watch.stdout
            self.assertIn(b'"created":true', watch.stdout.readline())
            run(*command, "@-", f"{url}/kv/put", stdin=json.dumps({"key": "YQ==", "value": value}))
            self.assertEqual(json.loads(watch.stdout.readline())["result"]["events"][0]["kv"]["value"], value)
            watch.kill()
        self.assertEqual(json.loads(run(*command, KEY.decode(), f"{url}/kv/range"))["kvs"][0]["value"], value)
        self.await_watches(0)


class TwoStores(unittest.TestCase):
    """One node whose memory account is smaller than a list of one store."""

    def test_an_unread_list_ends_no_watch_of_either_store(self) -> None:
        ports = {"busy": spare_port(), "quiet": spare_port()}
        (node,) = self.enterContext(cluster("--memory-budget=128MiB", size=1, shards=1, etcd=ports))
        busy, quiet = (Gateway(f"{node.host}:{port}") for port in ports.values())
        until(lambda: [store.call("Status") for store in (busy, quiet)])
        for number in range(58):
            until(partial(busy.call, "Put", key=b"%d" % number, value=bytes(1 << 20)))
        unread = self.enterContext(closing(busy.request("/v3/kv/range", b'{"key":"AA==","range_end":"AA=="}')))
        self.assertEqual(self.enterContext(unread.getresponse()).status, 200)
        # Large enough to be charged.
        value = bytes(55_000)

        def watch_put(store: Gateway) -> bytes:
            with closing(store.start("Watch", create_request={"key": b"watched"})) as watch:
                watch.receive()
                store.call("Put", key=b"watched", value=value)
                return bytes(watch.receive().events[0].kv.value)

        self.assertEqual(watch_put(quiet), value)
        self.assertEqual(watch_put(busy), value)


class Secure(unittest.TestCase):
    """One node with TLS. The certificate's user may write, and the token's user may only read."""

    ca_file: Path
    anonymous: Gateway
    certified: Gateway
    token: str

    @classmethod
    def setUpClass(cls) -> None:
        directory = Path(cls.enterClassContext(tempfile.TemporaryDirectory(prefix="kv-test-")))
        issue_client_certificate(directory)
        port, client_ca = spare_port(), f"--tls-client-ca={directory / 'client-ca.crt'}"
        nodes = cls.enterClassContext(cluster(client_ca, size=1, shards=1, secure=True, etcd={"etcd": port}))
        kvctl(nodes, "keyspace", "create", "etcd", "--etcd", "--replicas=1")
        kvctl(nodes, "user", "create", USER, "--admin", "--no-password")
        kvctl(nodes, "role", "create", "reader", "--grant=read:etcd")
        kvctl_with_password(nodes, PASSWORD, "user", "create", "reader", "--role=reader")
        await_catalog(nodes)
        cls.ca_file = write_ca(nodes[0])
        tls = ssl.create_default_context(cafile=cls.ca_file)
        tls.load_cert_chain(directory / "client.crt", directory / "client.key")
        cls.certified = Gateway(f"{nodes[0].host}:{port}", tls)
        cls.anonymous = Gateway(cls.certified.address, ssl.create_default_context(cafile=cls.ca_file))
        cls.token = cls.anonymous.call("Authenticate", name="reader", password=PASSWORD).token

    def test_a_web_page_cannot_use_a_client_certificate(self) -> None:
        self.assertEqual(post(self.certified, "kv/put", KEY)[0], 200)
        for headers in CROSS_ORIGIN_HEADERS:
            self.assertEqual(post(self.certified, "kv/put", KEY, headers)[0], 403, headers)

    def test_a_token_identifies_the_user_even_with_a_certificate(self) -> None:
        for header in ("Authorization", "Grpc-Metadata-Token", "Grpc-Metadata-Authorization"):
            self.assertEqual(post(self.anonymous, "kv/range", KEY, {header: self.token})[0], 200, header)
            self.assertEqual(post(self.certified, "kv/put", KEY, {header: self.token})[0], 403, header)

    def test_the_body_of_an_unauthenticated_call_is_not_parsed(self) -> None:
        refusal = post(self.anonymous, "kv/put", b"not JSON")
        self.assertEqual(refusal, (400, {"code": 3, "message": "etcdserver: user name is empty"}))
        refusal = post(self.anonymous, "kv/put", b"not JSON", {"Authorization": "invalid"})
        self.assertEqual(refusal, (401, {"code": 16, "message": "etcdserver: invalid auth token"}))

    @long_tier(NEEDS_CURL)
    def test_tls_negotiates_http2(self) -> None:
        command = curl("--cacert", str(self.ca_file), "--header", f"Authorization: {self.token}", "--include")
        response = run(*command, "--data", KEY.decode(), f"https://{self.anonymous.address}/v3/kv/range")
        self.assertRegex(response, r'(?s)^HTTP/2 200.*"revision"')
