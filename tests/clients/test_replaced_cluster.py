"""Each client, when another cluster replaces its own at the same address."""

import shutil
import socket
import ssl
import struct
import tempfile
import threading
import time
import unittest
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from socketserver import BaseRequestHandler, ThreadingTCPServer

from drivers import CHOSEN, LONG_TIMEOUTS, FailedError, Handle, connect, endpoints, fresh
from nodes import BINARIES, NET, WAIT_SECONDS, Node, kvctl, plain_node, run, until
from ports import grpc_port

# No node listens there.
SILENT = Node(f"{NET}.32", Path(), [], {}, [], 0)
# How long clients wait for a node to contradict the evidence of a replacement.
GIVE_UP_AFTER_SECONDS = 10


def start(node: Node) -> None:
    """Starts an empty cluster of one node."""
    shutil.rmtree(node.directory / node.host, ignore_errors=True)
    node.start()
    node.await_probes()
    until(lambda: kvctl([node], "put", "greeting", "hello"))


def start_secure(node: Node) -> dict[str, str]:
    """Starts an empty cluster of one node with a new CA. Returns the CA and an API key, as `connect` takes them."""
    secret = node.directory / f"{node.host}.secret"
    secret.unlink(missing_ok=True)
    run(BINARIES / "kvctl", "cluster-secret", "--out", secret)
    node.env["KV_CLUSTER_SECRET_FILE"] = str(secret)
    start(node)
    kvctl([node], "user", "create", "app", "--admin", "--no-password")
    ca = run(BINARIES / "kvctl", "cluster-secret", "--show", secret, "--certificate")
    return {"ca": ca, "bearer": kvctl([node], "key", "create", "app")}


def expired_certificate(directory: Path, host: str) -> tuple[ssl.SSLContext, str]:
    """A server's context whose certificate is valid only in the current second, and the certificate of its CA."""
    ca, request, certificate, key = (directory / name for name in ("ca", "request", "expired", "expired.key"))
    new = ["openssl", "req", "-config", "/dev/null", "-nodes", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256"]
    is_ca = "basicConstraints=critical,CA:TRUE"
    run(*new, "-x509", "-subj", "/CN=ca", "-addext", is_ca, "-out", ca, "-keyout", f"{ca}.key")
    run(*new, "-subj", "/CN=node", "-addext", f"subjectAltName=IP:{host}", "-out", request, "-keyout", key)
    sign = ["openssl", "x509", "-req", "-days", "0", "-copy_extensions", "copy"]
    run(*sign, "-in", request, "-CA", ca, "-CAkey", f"{ca}.key", "-out", certificate)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate, key)
    context.set_alpn_protocols(["h2"])
    return context, ca.read_text()


@contextmanager
def failing_handshakes(host: str, context: ssl.SSLContext | None) -> Iterator[Node]:
    """A server that presents the context's certificate, or without a context resets each handshake."""

    class Handler(BaseRequestHandler):
        def handle(self) -> None:
            with suppress(OSError), self.request as connection:
                if context:
                    context.wrap_socket(connection, server_side=True).close()
                else:
                    connection.recv(1)
                    connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))

    class Server(ThreadingTCPServer):
        allow_reuse_address = True
        daemon_threads = True

    with Server((host, grpc_port()), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield Node(host, Path(), [], {}, [], 0)
        finally:
            server.shutdown()


class ReplacedCluster(unittest.TestCase):
    """Nothing waits without end, and no position of the old cluster is accepted."""

    def await_waiter(self, kv: Handle, name: str) -> None:
        until(lambda: self.assertEqual(len(kv.call("claims", name=name)["claims"]), 2))

    def test_watches_and_lock_waiters_fail_and_stored_positions_are_refused(self) -> None:
        directory = Path(self.enterContext(tempfile.TemporaryDirectory(prefix="kv-test-")))
        node = plain_node(f"{NET}.31", directory, ["--bootstrap", "--default-shards=1"], {})
        self.addCleanup(node.kill)
        start(node)
        old, waiting, positions = [], {}, {}
        for language in CHOSEN:
            # The second client must give up on an endpoint that never answers.
            kv, with_silent = connect(language, [node]), connect(language, [node, SILENT])
            old += [kv, with_silent]
            kv.make("lock", name=language, ttl_ms=60_000)
            waiting[language, "lock"] = kv.send("lock", lock=f"waiter of {language}", name=language, ttl_ms=60_000)
            self.await_waiter(kv, language)
            watch = kv.make("watch", key=language)
            kv.put(language, "lost")
            positions[language] = watch.call("next")["position"]
            waiting[language, "watch"] = watch.send("next")
            waiting[language, "silent endpoint"] = with_silent.make("watch", key="quiet").send("next")

        node.kill()
        start(node)

        for case, response in waiting.items():
            with self.subTest(case):
                error = response.exception(3 * WAIT_SECONDS)
                self.assertEqual(error.reason if isinstance(error, FailedError) else error, "CLUSTER_MISMATCH")
        for language, position in positions.items():
            with self.subTest(language):
                kv = connect(language, [node])
                refusal = kv.refusal("watch", watch=f"resumed by {language}", key=language, after=position)
                self.assertEqual(refusal.reason, "POSITION_COLLECTED")
                self.assertIn("another cluster", refusal.message)
                kv.call("close")
        for kv in old:
            kv.send("close")

    def test_an_unknown_ca_ends_watches_and_lock_waiters_but_other_tls_failures_do_not(self) -> None:
        if not shutil.which("openssl"):
            self.skipTest("openssl is not installed")
        directory = Path(self.enterContext(tempfile.TemporaryDirectory(prefix="kv-test-")))
        context, expired_ca = expired_certificate(directory, f"{NET}.35")
        expired = self.enterContext(failing_handshakes(f"{NET}.35", context))
        resetting = self.enterContext(failing_handshakes(f"{NET}.36", None))
        # The first cluster is replaced. The second only has an outage of at least the same length.
        replaced, stopped = (
            plain_node(f"{NET}.{n}", directory, ["--bootstrap", "--default-shards=1"], {}) for n in (33, 34)
        )
        self.addCleanup(replaced.kill)
        self.addCleanup(stopped.kill)
        of_replaced, of_stopped = start_secure(replaced), start_secure(stopped)
        of_stopped["ca"] += expired_ca
        kvctl([stopped], "keyspace", "create", "kept", "--shards=1", "--retention=1h")
        failing, surviving = {}, {}

        def client(language: str, nodes: list[Node], identity: dict[str, str]) -> Handle:
            kv = connect(language, nodes, **identity)
            self.addCleanup(kv.send, "close")
            return kv

        for language in CHOSEN:
            kv = client(language, [replaced], of_replaced)
            kv.make("lock", name=language, ttl_ms=60_000)
            failing[language, "lock"] = kv.send("lock", lock=fresh(), name=language, ttl_ms=60_000)
            self.await_waiter(kv, language)
            failing[language, "watch"] = kv.make("watch", key="quiet").send("next")
            kv = client(language, [replaced, SILENT], of_replaced)
            failing[language, "silent endpoint"] = kv.make("watch", key="quiet").send("next")
            kv = client(language, [stopped, expired, resetting], of_stopped).within("kept")
            surviving[language, "outage"] = kv.make("watch", key="back").send("next")

        stopped.kill()
        replaced.kill()
        killed_at = time.monotonic()
        ended_at: list[float] = []
        for response in failing.values():
            response.add_done_callback(lambda _: ended_at.append(time.monotonic()))
        start_secure(replaced)

        for case, response in failing.items():
            with self.subTest(case):
                error = response.exception(WAIT_SECONDS)
                self.assertEqual(error.reason if isinstance(error, FailedError) else error, "UNREACHABLE")
                self.assertRegex(str(error), "server's certificate is not trusted.*cluster may have been replaced")
        self.assertGreaterEqual(min(ended_at) - killed_at, GIVE_UP_AFTER_SECONDS)
        for language in CHOSEN:
            with self.subTest((language, "the client sees the expiry")):
                fields = {"client": fresh(), "endpoints": endpoints([expired]), **of_stopped}
                self.assertRegex(
                    Handle(language).refusal("connect", **LONG_TIMEOUTS, **fields).message, "expired|NotAfter"
                )

        stopped.start()
        stopped.await_probes()
        for language in CHOSEN:
            kv = client(language, [replaced, stopped], of_stopped).within("kept")
            surviving[language, "foreign endpoint"] = kv.make("watch", key="back").send("next")
        until(lambda: kvctl([stopped], "-k", "kept", "put", "back", "again"))
        for case, response in surviving.items():
            with self.subTest(case):
                self.assertEqual(response.result(WAIT_SECONDS)["events"][0]["value"], "again")
