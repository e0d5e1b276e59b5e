"""Each client with a secure cluster: TLS, API keys, passwords and client certificates."""

import shutil
import tempfile
import unittest
from pathlib import Path

from drivers import LONG_TIMEOUTS, FailedError, Handle, connect, endpoints, for_each_client, fresh
from nodes import BINARIES, Node, cluster, kvctl, run
from tiers import long_tier

PASSWORD = "a pässword of a test"
nodes: list[Node] = []
secrets: dict[str, str] = {}


def control(*arguments: str) -> str:
    return kvctl(nodes, "--timeout=60s", *arguments)


def ca_certificate(secret: str) -> str:
    return run(BINARIES / "kvctl", "cluster-secret", "--show", nodes[0].directory / secret, "--certificate")


def create_certificate(file: Path, *arguments: str | Path) -> None:
    """Creates a certificate whose common name is the file's name, and its private key beside it."""
    make = ["req", "-x509", "-config", "/dev/null", "-nodes", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256"]
    run("openssl", *make, "-subj", f"/CN={file.name}", "-out", file, "-keyout", f"{file}.key", *arguments)


def setUpModule() -> None:
    if not shutil.which("openssl"):
        raise unittest.SkipTest("openssl is not installed")
    directory = Path(unittest.enterModuleContext(tempfile.TemporaryDirectory(prefix="kv-test-")))
    users, ann = directory / "users", directory / "ann"
    create_certificate(users, "-addext", "basicConstraints=critical,CA:TRUE")
    create_certificate(ann, "-addext", "extendedKeyUsage=clientAuth", "-CA", users, "-CAkey", f"{users}.key")
    secrets.update(certificate=ann.read_text(), private_key=ann.with_suffix(".key").read_text())
    nodes[:] = unittest.enterModuleContext(cluster(f"--tls-client-ca={users}", secure=True))
    file = nodes[0].directory / "password"
    file.write_text(PASSWORD)
    control("role", "create", "writer")
    control("role", "grant", "writer", "read,write:default:app/")
    arguments = [f"--endpoints={endpoints(nodes)[0]}", "--timeout=60s", "user", "create", "ann", "--role=writer"]
    run(BINARIES / "kvctl", *arguments, env={**nodes[0].env, "KV_PASSWORD_FILE": str(file)})
    run(BINARIES / "kvctl", "cluster-secret", "--out", nodes[0].directory / "other")
    # The API key keeps its trailing newline, as in a key file.
    secrets.update(key=control("key", "create", "ann"), ca=ca_certificate("secret"), other=ca_certificate("other"))
    control("role", "create", "manager")
    control("role", "grant", "manager", "observe,manage")
    control("user", "create", "bo", "--role=manager", "--no-password")
    secrets.update(manager_key=control("key", "create", "bo"))


@long_tier("clients give a login only a few seconds")
class Authentication(unittest.TestCase):
    """Clients authenticate, and get their user's permissions."""

    @for_each_client
    def test_an_api_key_a_password_or_a_certificate_grants_the_users_permissions(self, kv: Handle) -> None:
        certified = {"certificate": secrets["certificate"], "private_key": secrets["private_key"]}
        for credentials in ({"bearer": secrets["key"]}, {"user": "ann", "password": PASSWORD}, certified):
            ann, prefix = connect(kv.language, nodes, ca=secrets["ca"], **credentials), fresh("app/")
            watch = ann.make("watch", key=prefix + "0")
            for number in range(6):
                ann.put(f"{prefix}{number}", "v")
            self.assertEqual(len(ann.keys(prefix=prefix)), 6)
            self.assertEqual(watch.call("next")["events"][0]["value"], "v")
            for error in (ann.refusal("put", key="other", value="v"), ann.refusal("watch", watch=fresh(), key="other")):
                self.assertEqual((error.reason, error.outcome), ("PERMISSION_DENIED", "NOT_APPLIED"))
            watch.call("stop")
            ann.call("close")

    @for_each_client
    def test_invalid_credentials_are_refused_and_do_not_appear_in_the_error(self, kv: Handle) -> None:
        for credentials in ({}, {"bearer": "mistaken"}, {"user": "ann", "password": "mistaken"}):
            try:
                error = connect(kv.language, nodes, ca=secrets["ca"], **credentials).refusal(
                    "put", key="app/", value="v"
                )
            except FailedError as connect_error:
                error = connect_error
            self.assertEqual((error.reason, error.outcome), ("UNAUTHENTICATED", "NOT_APPLIED"))
            self.assertNotIn("mistaken", error.message)

    @for_each_client
    def test_keyspaces_are_managed_only_with_the_permissions_for_it(self, kv: Handle) -> None:
        if kv.language == "rust":
            return  # Its driver lacks these ops.
        name = fresh("managed-").removesuffix("/")
        ann, bo = (connect(kv.language, nodes, ca=secrets["ca"], bearer=secrets[key]) for key in ("key", "manager_key"))
        bo.call("create_keyspace", name=name, shards=1)
        for error in (ann.refusal("create_keyspace", name=name + "-2"), ann.refusal("delete_keyspace", name=name)):
            self.assertEqual((error.reason, error.outcome), ("PERMISSION_DENIED", "NOT_APPLIED"))
        self.assertEqual(bo.call("delete_keyspace", name=name), {"existed": True})
        ann.call("close")
        bo.call("close")

    @for_each_client
    def test_nodes_with_another_ca_are_not_trusted(self, kv: Handle) -> None:
        fields = {"client": fresh(), "endpoints": endpoints(nodes), "ca": secrets["other"], "bearer": secrets["key"]}
        error = Handle(kv.language).refusal("connect", **LONG_TIMEOUTS, **fields)
        self.assertEqual(error.reason, "UNREACHABLE")
        self.assertRegex(error.message, "(?i)certif|trust|TLS")
