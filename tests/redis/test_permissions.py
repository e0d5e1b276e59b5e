"""The Redis ports of a secure cluster: authentication, permissions, and Redis databases as keyspaces in kvctl."""

import shutil
import unittest
from contextlib import closing
from pathlib import Path
from typing import Any

from redis import AuthenticationError, BusyLoadingError, Redis

from compare import contents
from nodes import BINARIES, WAIT_SECONDS, Node, await_catalog, await_recovery, run, until
from ports import grpc_port, redis_cluster_port, redis_port
from support.redis_cluster import OK, connect, control, create_database, redis_cluster, reset_database, shards
from support.wire import Connection, Reply, Word

PASSWORD = "a password of a test"
LONG_TIMEOUTS: dict[str, Any] = {"socket_timeout": WAIT_SECONDS, "socket_connect_timeout": WAIT_SECONDS}
NULL = Reply("$null")
nodes: list[Node] = []
keys: dict[str, str] = {}


def setUpModule() -> None:
    nodes[:] = unittest.enterModuleContext(redis_cluster(secure=True))
    file = nodes[0].directory / "password"
    file.write_text(PASSWORD)
    arguments = [f"--endpoints={nodes[0].host}:{grpc_port()}", "--timeout=60s", "user", "create", "ann"]
    run(BINARIES / "kvctl", *arguments, "--admin", env={**nodes[0].env, "KV_PASSWORD_FILE": str(file)})
    keys["ann"] = change("key", "create", "ann").strip()
    with connect(nodes[0]) as server:
        assert server.call("AUTH", keys["ann"]) == OK
        create_database(server)
    # Any node may receive the request for a role that names the database.
    await_catalog(nodes)


def change(*arguments: str | Path) -> str:
    """Runs kvctl, and waits until every node has the changed catalog."""
    printed = control(nodes, *arguments)
    await_catalog(nodes)
    return printed


def bulk(text: str) -> Reply:
    return Reply("$", text.encode())


class SecureCluster(unittest.TestCase):
    """Each test starts with an empty database and an administrator's connection."""

    def setUp(self) -> None:
        self.admin = self.logged_in("ann", nodes[0])
        reset_database(self.admin)

    def logged_in(self, user: str, node: Node) -> Connection:
        server = self.enterContext(connect(node))
        self.assertEqual(server.call("AUTH", keys[user]), OK)
        return server

    def assert_error(self, reply: Reply, pattern: str) -> None:
        self.assertRegex(reply.kind + reply.text.decode(), f"^-{pattern}", reply)


class Authentication(SecureCluster):
    """Authentication with a password or an API key."""

    def test_an_unauthenticated_connection_is_refused(self) -> None:
        for port in (redis_port(), redis_cluster_port()):
            with closing(Connection((nodes[1].host, port))) as server:
                for line in ("GET a", "SET a 1", "EVAL return 0", "SUBSCRIBE a", "PUBLISH a b", "INFO", "HELLO 3"):
                    with self.subTest(line, port=port):
                        self.assert_error(server.call(*line.split()), "NOAUTH ")
        self.assertEqual(self.admin.call("GET", "a"), NULL)

    def test_a_user_authenticates_with_a_password(self) -> None:
        with connect(nodes[1]) as server:
            self.assert_error(server.call("AUTH", "ann", "not the password"), "WRONGPASS ")
            self.assert_error(server.call("GET", "a"), "NOAUTH ")
            self.assertEqual(server.call("AUTH", "ann", PASSWORD), OK)
            self.assertEqual(server.call_all([("ACL", "WHOAMI"), ("SET", "a", 1)]), [bulk("ann"), OK])

    def test_an_api_key_is_the_password_of_clients_that_send_no_user_name(self) -> None:
        for protocol in (2, 3):
            options: dict[str, Any] = LONG_TIMEOUTS | {"protocol": protocol, "decode_responses": True}
            with Redis(nodes[2].host, redis_port(), password=keys["ann"], **options) as client:
                self.assertEqual(client.acl_whoami(), "ann")
        with Redis(nodes[2].host, redis_port(), password="not a key", **LONG_TIMEOUTS) as client:
            self.assertRaises(AuthenticationError, client.ping)

    def test_the_same_port_speaks_tls(self) -> None:
        ca_file = nodes[0].directory / "ca.pem"
        ca_file.write_text(control(nodes, "cluster-secret", "--show", nodes[0].directory / "secret", "--certificate"))
        address = f"rediss://{nodes[1].host}:{redis_port()}/0?ssl_ca_certs={ca_file}&ssl_check_hostname=true"
        with Redis.from_url(address, username="ann", password=PASSWORD, **LONG_TIMEOUTS) as client:
            self.assertTrue(client.set("a", "x" * 100_000))
        self.assertEqual(self.admin.call("GET", "a"), bulk("x" * 100_000))


def restart(*chosen: Node) -> None:
    for node in chosen:
        node.kill()
        node.start()
    for node in chosen:
        node.await_probes()
    await_recovery(nodes)
    await_catalog(nodes)


class TemporaryRefusals(SecureCluster):
    """Client libraries give up after WRONGPASS and NOAUTH, so a node that may accept the client later says LOADING."""

    def test_a_node_without_a_quorum_does_not_call_newer_credentials_wrong(self) -> None:
        self.addCleanup(control, nodes, "user", "delete", "bob")
        self.addCleanup(restart, *nodes)
        nodes[2].kill()
        variables = {**nodes[0].env, "KV_PASSWORD_FILE": str(nodes[0].directory / "password")}
        endpoints = ",".join(f"{node.host}:{grpc_port()}" for node in nodes[:2])
        run(BINARIES / "kvctl", f"--endpoints={endpoints}", "--timeout=60s", "user", "create", "bob", env=variables)
        key = control(nodes[:2], "key", "create", "bob").strip()
        nodes[0].kill()
        nodes[1].kill()
        nodes[2].start()

        def is_told_to_retry() -> None:
            with connect(nodes[2]) as server:
                for credentials in (["bob", PASSWORD], ["bob", key], [key]):
                    self.assert_error(server.call("AUTH", *credentials), "LOADING .*cannot reach the catalog")
                self.assertEqual(server.call("AUTH", "ann", PASSWORD), OK)

        until(is_told_to_retry)

    @unittest.skipUnless(shutil.which("openssl"), "needs openssl")
    def test_a_certificate_over_its_tenants_connection_limit_is_told_the_limit(self) -> None:
        node = nodes[2]
        ca, client = node.directory / "client-ca", node.directory / "client"
        issue = ["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes"]
        run(*issue, "-subj", "/CN=clients", "-keyout", f"{ca}.key", "-out", f"{ca}.crt")
        issue += ["-addext", "basicConstraints=CA:FALSE", "-CA", f"{ca}.crt", "-CAkey", f"{ca}.key"]
        run(*issue, "-subj", "/CN=carl", "-keyout", f"{client}.key", "-out", f"{client}.crt")
        node.env["KV_TLS_CLIENT_CA"] = f"{ca}.crt"
        restart(node)
        change("tenant", "create", "small", "--connections=1")
        self.addCleanup(control, nodes, "tenant", "delete", "small")
        change("user", "create", "carl", "--tenant=small", "--no-password")
        self.addCleanup(control, nodes, "user", "delete", "carl")

        options: dict[str, Any] = {"ssl": True, "ssl_cert_reqs": "none", "ssl_check_hostname": False, "retry": None}
        options |= LONG_TIMEOUTS | {"ssl_certfile": f"{client}.crt", "ssl_keyfile": f"{client}.key"}
        with Redis(node.host, redis_port(), **options) as first:
            self.assertTrue(first.ping())
            for protocol in (2, 3):
                with Redis(node.host, redis_port(), protocol=protocol, **options) as second:
                    self.assertRaisesRegex(BusyLoadingError, "limit of 1 connections", second.ping)


class Permissions(SecureCluster):
    """The permissions of a user who may read and write the keys with the prefix `app/`."""

    GRANT = "read,write:redis0:app/"

    def setUp(self) -> None:
        super().setUp()
        control(nodes, "role", "create", "app", "--grant", self.GRANT)
        self.addCleanup(control, nodes, "role", "delete", "app")
        control(nodes, "user", "create", "app", "--role=app", "--no-password")
        self.addCleanup(control, nodes, "user", "delete", "app")
        keys["app"] = change("key", "create", "app").strip()
        self.app = self.logged_in("app", nodes[1])
        self.assertEqual(self.admin.call("MSET", "app/own", "mine", "other", "secret"), OK)
        self.before = contents(self.admin)

    def test_a_user_may_access_the_keys_of_its_prefix(self) -> None:
        self.assertEqual(self.app.call("ACL", "WHOAMI"), bulk("app"))
        self.assertEqual(self.app.call("RENAME", "app/own", "app/moved"), OK)
        self.assertEqual(self.app.call("EVAL", "return redis.call('GET', 'app/moved')", 0), bulk("mine"))

    def test_a_user_may_not_access_other_keys(self) -> None:
        lines = ["GET other", "SET other x", "MGET app/own other", "MSET app/own x other x", "RENAME app/own other"]
        for line in [*lines, "COPY other app/copy", "BLPOP app/list other 1", "FLUSHDB", "FLUSHALL"]:
            with self.subTest(line):
                self.assert_error(self.app.call(*line.split()), "NOPERM ")
        self.assertEqual(contents(self.admin), self.before)

    def test_key_listings_do_not_reveal_other_keys(self) -> None:
        for line in ("KEYS *", "SCAN 0 COUNT 1000", *["RANDOMKEY"] * 10):
            self.assertNotIn("'other'", repr(self.app.call(*line.split())), line)

    def test_broadcast_invalidations_name_only_its_own_keys(self) -> None:
        self.assertEqual(self.app.call_all([("HELLO", 3), ("CLIENT", "TRACKING", "ON", "BCAST")])[1], OK)
        self.assertEqual(self.admin.call("MSET", "{tag}other", "x", "app/{tag}", "x"), OK)
        self.assertEqual(self.app.read().items, (bulk("invalidate"), Reply("*", items=(bulk("app/{tag}"),))))

    def test_it_monitors_only_databases_that_it_may_observe_and_read_completely(self) -> None:
        for grant in ("observe", "read:redis0"):
            self.assert_error(self.app.call("MONITOR"), "NOPERM ")
            change("role", "grant", "app", grant)
        self.assertEqual(self.app.call("MONITOR"), OK)
        other = self.logged_in("ann", nodes[1])
        other.call_all([("SELECT", 1), ("ECHO", "hidden"), ("SELECT", 0), ("ECHO", "shown")])
        lines = [self.app.read().text.partition(b"] ")[2] for _ in range(3)]
        self.assertEqual(lines, [b'"AUTH" "(redacted)"', b'"SELECT" "1"', b'"ECHO" "shown"'])

    def test_only_a_manager_lists_users(self) -> None:
        for subcommand in ("LIST", "USERS"):
            self.assert_error(self.app.call("ACL", subcommand), "NOPERM ")
        self.assertCountEqual(self.admin.call("ACL", "USERS").items, [bulk("ann"), bulk("app")])
        rules = ["user ann on ~* &* +@all", "user app on ~app/* &* +@all -@admin"]
        self.assertCountEqual(self.admin.call("ACL", "LIST").items, map(bulk, rules))

    def test_a_user_may_not_access_another_database(self) -> None:
        selected, written = self.app.call_all([("SELECT", 1), ("SET", "app/own", "mine")])
        self.assert_error(written if selected == OK else selected, "NOPERM ")

    def test_a_script_may_not_access_other_keys_even_if_they_are_undeclared(self) -> None:
        for call in ("'GET', 'other'", "'SET', 'other', 'x'", "'DEL', 'oth' .. 'er'"):
            with self.subTest(call):
                self.assert_error(self.app.call("EVAL", f"return redis.call({call})", 0), "(NOPERM|ERR ACL failure)")
        self.assertEqual(contents(self.admin), self.before)

    def test_a_transaction_that_names_a_forbidden_key_applies_nothing(self) -> None:
        for refused in (("GET", "other"), ("SET", "other", "x"), ("EVAL", "return redis.call('GET', 'other')", 0)):
            with self.subTest(refused):
                replies = self.app.call_all([("MULTI",), ("SET", "app/own", "x"), refused, ("EXEC",)])
                self.assert_error(replies[-1], "NOPERM ")
        self.assertEqual(contents(self.admin), self.before)

    def test_a_revoked_permission_takes_effect_on_an_open_connection(self) -> None:
        self.assertEqual(self.app.call("SET", "app/own", "mine"), OK)
        change("role", "revoke", "app", "write:redis0:app/")
        self.assert_error(self.app.call("SET", "app/own", "x"), "NOPERM ")
        self.assertEqual(self.app.call("GET", "app/own"), bulk("mine"))
        change("role", "revoke", "app", "read:redis0:app/")
        self.assert_error(self.app.call("GET", "app/own"), "NOPERM ")


class Keyspaces(SecureCluster):
    """A database is a keyspace like any other."""

    def fill(self) -> None:
        """Writes a multi-page value of each type, and small values in all shards."""
        commands: list[list[Word]] = [["SET", "string", "x" * 500_000], ["SET", "expiring", "x", "EX", 3600]]
        for first in range(0, 3000, 500):
            members = [f"member-{number:020}" for number in range(first, first + 500)]
            numbered: list[Word] = [word for at, member in enumerate(members, first) for word in (str(at), member)]
            commands += [["RPUSH", "list", *members], ["SADD", "set", *members]]
            commands += [["HSET", "hash", *numbered], ["ZADD", "zset", *numbered]]
        commands += [["XADD", "stream", f"{number}-1", "field", "x" * 200] for number in range(300)]
        commands += [["HSET", f"small-{number}", "field", number] for number in range(30)]
        self.assertEqual([reply for reply in self.admin.call_all(commands) if reply.kind == "-"], [])
        self.filled = contents(self.admin)
        self.assertEqual(len(self.filled), 37)

    def assert_complete(self, server: Connection) -> None:
        """Asserts that the values of `fill` are complete and can be changed."""
        self.assertTrue(contents(server) == self.filled, "the contents differ")
        changes = [("RPUSH", "list", "last"), ("ZREMRANGEBYRANK", "zset", 0, 1999), ("ZCARD", "zset")]
        self.assertEqual([reply.text for reply in server.call_all(changes)], [b"3001", b"2000", b"1000"])

    def test_select_keeps_databases_apart(self) -> None:
        other = self.logged_in("ann", nodes[1])
        self.assertEqual(self.admin.call("SET", "key", "of 0"), OK)
        self.assertEqual(other.call_all([("SELECT", 1), ("GET", "key"), ("SET", "key", "of 1")]), [OK, NULL, OK])
        await_catalog(nodes)
        self.assertEqual(control(nodes, "-k", "redis1", "get", "key").strip(), "of 1")
        self.assertEqual(other.call_all([("FLUSHDB",), ("GET", "key")]), [OK, NULL])
        self.assertEqual(self.admin.call("GET", "key"), bulk("of 0"))

    def test_kvctl_reads_and_writes_redis_strings(self) -> None:
        self.assertEqual(self.admin.call("SET", "greeting", "hello"), OK)
        self.assertEqual(control(nodes, "-k", "redis0", "get", "greeting").strip(), "hello")
        control(nodes, "-k", "redis0", "put", "greeting", "41")
        self.assertEqual(self.admin.call("INCR", "greeting"), Reply(":", b"42"))

    def test_a_backup_restores_large_values(self) -> None:
        self.fill()
        target = nodes[0].directory / "backups"
        control(nodes, "backup", "create", target, "--only=redis0")
        change("keyspace", "delete", "redis0", "--yes")
        change("backup", "restore", target)
        self.assert_complete(self.logged_in("ann", nodes[2]))

    def test_large_values_survive_splits(self) -> None:
        self.fill()
        before = shards(nodes, "redis0")
        for shard in before:
            change("shard", "split", str(shard["shard"]))
        self.assertEqual(len(shards(nodes, "redis0")), 2 * len(before))
        self.assert_complete(self.admin)
