"""Each client with a token file, at a node whose certificate is self-signed and is the clients' CA."""

import base64
import json
import os
import shutil
import subprocess
import tempfile
import time
import unittest
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from functools import partial
from pathlib import Path

from drivers import CHOSEN, LONG_TIMEOUTS, FailedError, Handle, Json, connect, endpoints, fresh
from nodes import BINARIES, NET, WAIT_SECONDS, Node, kvctl, plain_node, run, until
from ports import grpc_port
from relay import Relay
from tiers import choose, long_tier

HOST = f"{NET}.41"
ISSUER = "https://id.example"
# Nodes accept a JWT for this long after its `exp`.
LEEWAY_SECONDS = 30
# Shorter than the time for which clients cache a token, so that they are refused once.
JWT_SECONDS = 8
LOCK_TTL_SECONDS = choose(180, 3)
nodes: list[Node] = []
# The node advertises the relay's address.
relays: list[Relay] = []


def path(name: str) -> Path:
    return nodes[0].directory / name


def base64url(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()


def jwt(valid_until: float) -> str:
    claims = {"iss": ISSUER, "aud": "kv", "sub": "app", "exp": int(valid_until) - LEEWAY_SECONDS}
    body = ".".join(base64url(json.dumps(part).encode()) for part in ({"alg": "RS256"}, claims))
    sign: list[str | Path] = ["openssl", "dgst", "-sha256", "-sign", path("tls.key")]
    return f"{body}.{base64url(subprocess.run(sign, input=body.encode(), capture_output=True, check=True).stdout)}"


def new_key(user: str = "app") -> str:
    return kvctl(nodes, "key", "create", user).strip()


def delete_key(key: str) -> None:
    kvctl(nodes, "key", "delete", key.split("-")[1])


def write(file: Path, text: str) -> None:
    """Replaces the file atomically, as the kubelet does."""
    file.with_suffix(".new").write_text(text, encoding="utf-8")
    file.with_suffix(".new").replace(file)


def setUpModule() -> None:
    if not shutil.which("openssl"):
        raise unittest.SkipTest("openssl is not installed")
    directory = Path(unittest.enterModuleContext(tempfile.TemporaryDirectory(prefix="kv-test-")))
    certificate, key, jwks, secret = (directory / name for name in ("tls.crt", "tls.key", "jwks", "secret"))
    names = ["-subj", "/CN=kv", "-addext", f"subjectAltName=IP:{HOST}"]
    run("openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-keyout", key, "-out", certificate, *names)
    # The same key signs the tokens.
    modulus = bytes.fromhex(run("openssl", "rsa", "-in", key, "-noout", "-modulus").partition("=")[2])
    jwks.write_text(json.dumps({"keys": [{"kty": "RSA", "e": "AQAB", "n": base64url(modulus)}]}))
    run(BINARIES / "kvctl", "cluster-secret", "--out", secret)
    arguments = ["--bootstrap", "--default-shards=1", f"--tls-cert={certificate}", f"--tls-key={key}"]
    arguments += [f"--jwks-file={jwks}", f"--jwt-issuer={ISSUER}", "--jwt-audience=kv"]
    relays[:] = [Relay(HOST, grpc_port())]
    unittest.addModuleCleanup(relays[0].close)
    arguments.append(f"--advertise={relays[0].address}")
    nodes[:] = [plain_node(HOST, directory, arguments, {"KV_CLUSTER_SECRET_FILE": str(secret)})]
    unittest.addModuleCleanup(nodes[0].kill)
    nodes[0].start()
    until(lambda: kvctl(nodes, "put", "greeting", "hello"))
    for user in ("app", "other"):
        kvctl(nodes, "user", "create", user, "--admin", "--no-password")


class TokenRotation(unittest.TestCase):
    """Clients continue with the next token, and name the cause if there is none."""

    def connect_all(self, file: Path) -> list[Handle]:
        created = [connect(name, nodes, ca=path("tls.crt").read_text(), token_file=str(file)) for name in CHOSEN]
        for kv in created:
            self.addCleanup(kv.call, "close")
        return created

    def connect_errors(self, **fields: object) -> Iterator[tuple[str, FailedError]]:
        fields |= {"endpoints": endpoints(nodes), "ca": path("tls.crt").read_text(), **LONG_TIMEOUTS}
        return ((name, Handle(name).refusal("connect", client=fresh(), **fields)) for name in CHOSEN)

    def await_waiter(self, kv: Handle, name: str) -> None:
        until(lambda: self.assertEqual(len(kv.call("claims", name=name)["claims"]), 2))

    def check_rotation(self, first: str, second: str, end_first: Callable[[], None]) -> None:
        file = path(self.id())
        write(file, f"\ufeff {first}\r\n")
        held = []
        for kv in self.connect_all(file):
            name = fresh()
            watch = kv.make("watch", prefix=name)
            lock = kv.make("lock", name=name, ttl_ms=LOCK_TTL_SECONDS * 1000)
            lease = kv.make("lease", ttl_ms=LOCK_TTL_SECONDS * 1000)
            kv.call("put", key=f"{name}a", value="before", lease=lease.fields["lease"])
            waiter = kv.send("lock", lock=f"{name}waiter", name=name, ttl_ms=LOCK_TTL_SECONDS * 1000)
            self.await_waiter(kv, name)
            held.append((kv, name, watch, lock, waiter))
        write(file, second)
        end_first()
        for kv, name, watch, lock, waiter in held:
            with self.subTest(kv.language):
                guarded = {"conditions": [], "operations": [{"key": f"{name}b", "value": "after"}]}
                self.assertTrue(kv.call("batch", guard=lock.fields["lock"], **guarded)["applied"])
                self.assertEqual([watch.call("next")["events"][0]["value"] for _ in range(2)], ["before", "after"])
                self.assertCountEqual(kv.keys(prefix=name, page_size=1), [f"{name}a", f"{name}b"])
                lock.call("release")
                self.assertGreater(int(waiter.result(WAIT_SECONDS)["token"]), int(lock.created["token"]))

    def test_watches_locks_and_leases_outlive_a_deleted_key(self) -> None:
        first = new_key()
        self.check_rotation(first, new_key(), lambda: delete_key(first))

    @long_tier("all clients must start within the lifetime of a token")
    def test_watches_locks_and_leases_outlive_a_short_lived_jwt(self) -> None:
        # Starting the drivers must not use up the first token.
        write(path("warm-up"), new_key())
        for kv in self.connect_all(path("warm-up")):
            kv.put("key", "value")
        valid_until = time.time() + JWT_SECONDS
        first = jwt(valid_until)

        def outlive() -> None:
            # Long enough for every lock to expire unless it is renewed with the second token.
            time.sleep(max(valid_until - time.time(), 0) + 2 * LOCK_TTL_SECONDS)
            # At a change of the catalog, the node ends the watches whose token has expired.
            kvctl(nodes, "role", "create", "unused")

        self.check_rotation(first, jwt(valid_until + 3600), outlive)

    def create_with_lost_reply(self, next_user: str) -> list[tuple[str, Future[Json]]]:
        """Each client creates a key, gets no reply, and then finds its token replaced."""
        file, first, relay = path(self.id()), new_key(), relays[0]
        write(file, first)
        fields = {
            "endpoints": [relay.address],
            "ca": path("tls.crt").read_text(),
            "token_file": str(file),
            **LONG_TIMEOUTS,
        }
        clients = [(Handle(name).make("connect", **fields), fresh()) for name in CHOSEN]
        for kv, _ in clients:
            self.addCleanup(kv.call, "close")
            kv.put("key", "value")
        second = new_key(next_user)
        relay.drop_replies()
        try:
            sent = [
                (kv.language, kv.send("compare_and_set", condition={"key": key, "exists": False}, value="once"))
                for kv, key in clients
            ]
            for _, key in clients:
                until(partial(kvctl, nodes, "get", key))
            write(file, second)
            delete_key(first)
        finally:
            relay.reset()
        return sent

    def test_a_write_with_a_lost_reply_is_applied_once_with_the_next_token_of_its_user(self) -> None:
        for language, response in self.create_with_lost_reply("app"):
            with self.subTest(language):
                self.assertTrue(response.result(WAIT_SECONDS)["applied"])

    def test_a_write_with_a_lost_reply_is_not_repeated_as_another_user(self) -> None:
        for language, response in self.create_with_lost_reply("other"):
            with self.subTest(language):
                with self.assertRaises(FailedError) as failed:
                    response.result(WAIT_SECONDS)
                self.assertEqual((failed.exception.reason, failed.exception.outcome), ("OUTCOME_UNKNOWN", "UNKNOWN"))
                self.assertIn("another user", failed.exception.message)

    def test_a_lost_file_is_reported_only_once_the_previous_token_is_refused(self) -> None:
        file, key = path("lost"), new_key()
        write(file, key)
        clients = self.connect_all(file)
        watches = [kv.make("watch", key="idle") for kv in clients]
        file.unlink()
        for kv in clients:
            kv.put("key", "value")
        delete_key(key)
        for kv, watch in zip(clients, watches, strict=True):
            for error in (kv.refusal("put", key="key", value="value"), watch.refusal("next")):
                with self.subTest(kv.language):
                    self.assertEqual((error.reason, error.outcome), ("UNAUTHENTICATED", "NOT_APPLIED"))
                    self.assertRegex(error.message, "(?i)was deleted.*cannot load the token.*lost.*no such file")
                    self.assertNotIn(key, error.message)
        write(file, new_key())
        for kv in clients:
            kv.put("key", "value")

    def test_a_file_without_a_token_fails_the_connection_with_its_cause(self) -> None:
        path("empty").write_text(" \n")
        path("lines").write_text("private\nprivate\n")
        os.mkfifo(path("pipe"))
        causes = {"missing": "no such file", "empty": "is empty", "lines": "one (word|line)", "pipe": "not a regular"}
        for name, cause in causes.items():
            for language, error in self.connect_errors(token_file=str(path(name))):
                with self.subTest(language):
                    self.assertEqual(error.reason, "UNAUTHENTICATED")
                    self.assertRegex(error.message, f"(?i)cannot load the token.*{name}.*{cause}")
                    self.assertNotIn("private", error.message)

    def test_a_token_that_is_passed_as_the_path_is_not_shown(self) -> None:
        for token in (new_key(), jwt(0)):
            for language, error in self.connect_errors(token_file=token):
                with self.subTest(language):
                    self.assertIn("cannot load the token", error.message)
                    self.assertNotIn(token[-16:], error.message)

    def test_an_encrypted_private_key_is_refused_with_that_cause(self) -> None:
        for form in ([], ["-traditional"]):
            key = run("openssl", "pkey", "-in", path("tls.key"), "-aes128", "-passout", "pass:dummy", *form)
            for language, error in self.connect_errors(certificate=path("tls.crt").read_text(), private_key=key):
                with self.subTest(language):
                    self.assertRegex(error.message, "encrypted.*openssl pkey")
