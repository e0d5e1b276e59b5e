"""kvctl and the console show a store's locks, figures and Kubernetes objects."""

import base64
import html
import json
import os
import pty
import re
import subprocess
import unittest
from contextlib import closing, suppress

from etcd_api import Client
from nodes import BINARIES, Json, Node, await_catalog, cluster, get, kvctl, until
from ports import grpc_port, http_port, spare_port
from tiers import HANG_SECONDS

POD = b"k8s\0\x0a\x09\x0a\x02v1\x12\x03Pod\x12\x12\x0a\x0d\x0a\x03web\x12\0\x1a\x04shop\x12\x01\xff"
POD_SUMMARY = f"(Pod shop/web, {len(POD)} B)"


class StoreTools(unittest.TestCase):
    """Three nodes serve `store`, and `limited`, which belongs to a tenant."""

    nodes: list[Node]
    clients: dict[str, list[Client]]

    @classmethod
    def setUpClass(cls) -> None:
        ports = {"store": spare_port(), "limited": spare_port()}
        cls.nodes = cls.enterClassContext(cluster(shards=1, etcd=ports))
        kvctl(cls.nodes, "tenant", "create", "shop", "--bytes=64MiB")
        kvctl(cls.nodes, "keyspace", "create", "limited", "--etcd", "--tenant=shop")
        kvctl(cls.nodes, "keyspace", "create", "store", "--etcd")
        await_catalog(cls.nodes)
        cls.clients = {
            name: [cls.enterClassContext(closing(Client(f"{node.host}:{port}"))) for node in cls.nodes]
            for name, port in ports.items()
        }

    def piped(self, command: str) -> str:
        return kvctl(self.nodes, "-k", "store", *command.split())

    def document(self, command: str) -> Json:
        return dict(json.loads(self.piped(f"-o json {command}")))

    def on_terminal(self, command: str) -> str:
        screen, terminal = pty.openpty()
        flags = [f"--endpoints={self.nodes[0].host}:{grpc_port()}", f"--timeout={HANG_SECONDS}s", "--keyspace=store"]
        with os.fdopen(screen, "rb", buffering=0) as output:
            arguments = [str(BINARIES / "kvctl"), *flags, *command.split()]
            subprocess.run(arguments, stdout=terminal, stderr=terminal, timeout=HANG_SECONDS, check=True)
            os.close(terminal)
            shown = b""
            # Linux reports the end of a terminal's output as an error.
            with suppress(OSError):
                while chunk := output.read(4096):
                    shown += chunk
        return shown.decode()

    def page(self, path: str) -> str:
        markup = get(f"http://{self.nodes[0].host}:{http_port()}/console/{path}")
        return " ".join(html.unescape(re.sub("<[^>]*>", " ", markup)).split())

    def test_a_lock_shows_its_holder_and_waiter_in_the_order_of_their_arrival(self) -> None:
        etcd = self.clients["store"][0]
        for lease in (0xB, 0xA):
            etcd.call("LeaseGrant", ID=lease, TTL=3600)
        self.assertIn("not held", self.piped("lock job"))
        held = etcd.call("Lock", name=b"job", lease=0xB)
        waiter = self.enterContext(closing(etcd.start("Lock", name=b"job", lease=0xA)))

        def queue() -> list[tuple[str, bool]]:
            return [(claim["key"], claim["holds"]) for claim in self.document("lock job")["claims"]]

        until(lambda: self.assertEqual(queue(), [("job/b", True), ("job/a", False)]))
        for shown in (self.on_terminal("lock job"), self.page("locks?keyspace=store")):
            self.assertRegex(shown, r"(?s)holds +\S +job/b +0{15}b.*waits +\S +job/a +0{15}a")
        etcd.call("Unlock", key=held.key)
        waiter.receive()
        self.assertEqual(queue(), [("job/a", True)])

    def test_an_election_and_a_leased_leader_key_name_their_leader(self) -> None:
        etcd = self.clients["store"][0]
        lease = etcd.call("LeaseGrant", TTL=3600).ID
        elected = etcd.call("Campaign", name=b"chair", lease=lease, value=b"ann").leader.rev
        written = etcd.call("Put", key=b"/service/pg/leader", lease=lease, value=b"pg1").header.revision
        for name, owner, token in [("chair", "ann", elected), ("/service/pg/leader", "pg1", written)]:
            (claim,) = self.document(f"elect {name}")["claims"]
            self.assertEqual((claim["owner"], claim["holds"], claim["token"]), (owner, True, str(token)))
            self.assertRegex(self.page(f"locks?keyspace=store&q={name[:3]}"), f"1 lock .* {name} holds {owner}")

    def test_a_store_shows_its_revisions_its_quota_and_the_watchers_of_all_nodes(self) -> None:
        etcd = self.clients["limited"][0]
        for key in (b"a", b"b"):
            etcd.call("Put", key=key, value=bytes(1 << 20))
        etcd.call("Compact", revision=2)
        watchers = [*self.clients["limited"], self.clients["store"][0]]
        watches = [self.enterContext(closing(one.start("Watch", create_request={"key": b"a"}))) for one in watchers]
        figures = (
            "revision: 3\ncompacted revision: 2\nsize: 2.0 MiB\ntenant's quota: 2.0 MiB of 64.0 MiB used\nwatchers: 3"
        )
        until(lambda: self.assertIn(figures, self.piped("keyspace describe limited")))
        words = " ".join(figures.replace(":", "").lower().split())
        until(lambda: self.assertIn(words, self.page("keys?keyspace=limited").lower()))
        self.assertEqual(self.document("keyspace describe limited")["size_bytes"], etcd.call("Status").dbSize)
        self.assertIn("quota: none", self.piped("keyspace describe store"))
        for watch in watches:
            watch.close()
        until(lambda: self.assertEqual(self.document("keyspace describe limited")["watchers"], 0))

    def test_people_see_the_name_of_an_object_and_scripts_get_its_bytes(self) -> None:
        text = '{"kind":"Pod","metadata":{"name":"web"}}'
        self.piped(f"put /registry/text {text}")
        before = self.document("get /registry/text")["version"]
        self.clients["store"][0].call("Put", key=b"/registry/pod", value=POD)
        watch = f"watch --prefix /registry/ --after-version {before} --limit 1"
        for command in ("-o table get /registry/pod", "scan --prefix /registry/", watch):
            self.assertIn(POD_SUMMARY, self.on_terminal(command))
            self.assertIn(f"hex:{POD.hex()}", self.piped(command))
        self.assertIn(POD_SUMMARY, self.on_terminal("get /registry/pod"))
        self.assertIn(POD.hex(), self.on_terminal("--value-encoding hex get /registry/pod"))
        self.assertIn(base64.b64encode(POD).decode(), self.on_terminal("-o json get /registry/pod"))
        self.assertIn(text, self.on_terminal("get /registry/text"))
        for value in (POD_SUMMARY, text):
            self.assertIn(value, self.page("keys?keyspace=store&prefix=/registry/"))
