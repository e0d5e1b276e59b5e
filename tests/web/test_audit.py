"""The audit events that opening the console causes, and how events are shown and searched."""

import json
import unittest

from http_client import KEYS, Json, fetch, ok
from nodes import Node, cluster, kvctl, until

PASSWORD = "a long enough password"
PAGES = [
    f"/console/{page}"
    for group in (
        ("overview", "map", "shards", "nodes", "capacity", "disk", "events", "locks", "leases", "consumers"),
        ("audit", "keys", "keyspaces", "slow", "alerts", "settings", "users", "backups", "api"),
    )
    for page in group
]
OTHER_PATHS = ["/", "/favicon.ico", "/livez", "/readyz", "/console/count.json", "/console/forms/setting/change"]


class Audit(unittest.TestCase):
    """On one node of a secure cluster."""

    node: Node

    @classmethod
    def setUpClass(cls) -> None:
        cls.node = cls.enterClassContext(cluster(secure=True, shards=4))[0]
        password_file = cls.node.directory / "password"
        password_file.write_text(PASSWORD)
        cls.node.env = {**cls.node.env, "KV_PASSWORD_FILE": str(password_file)}

    def events(self, *query: str) -> list[Json]:
        return list(json.loads(kvctl([self.node], "-o", "json", "audit", "query", *query))["events"])

    def create_user(self, name: str, *grants: str) -> dict[str, str]:
        """Returns the headers with the user's token."""
        kvctl([self.node], "role", "create", name)
        if grants:
            kvctl([self.node], "role", "grant", name, *grants)
        kvctl([self.node], "user", "create", name, "--role", name)
        token = ok(self.node, "POST /v1/login", {"user": name, "password": PASSWORD})["token"]
        return {"Authorization": f"Bearer {token}"}

    def refusals(self) -> set[tuple[str, str]]:
        # A change is written before it returns, and after all earlier events.
        kvctl([self.node], "balance", "resume")
        return {(event["who"], event["does"]) for event in self.events() if event["outcome"] != "ok"}

    def test_opening_pages_is_no_refusal_but_attempts_and_wrong_credentials_are(self) -> None:
        users = {"nobody": [], "observer": ["observe"], "reader": ["read:default:app/"]}
        for path in [*PAGES, *OTHER_PATHS]:
            fetch(self.node, f"GET {path}")
        for name, grants in users.items():
            headers = self.create_user(name, *grants)
            statuses = {fetch(self.node, f"GET {path}", headers=headers).status for path in PAGES}
            self.assertEqual(statuses, {200, 403})
        self.assertEqual(self.refusals(), set())

        # The node authenticates the sender of a large body before it reads the rest.
        for value in (b"small", b"v" * 100_000):
            self.assertEqual(fetch(self.node, f"PUT {KEYS}/key", value).status, 401)
        self.assertEqual(self.refusals(), {("anyone", "Put"), ("anyone", "GetCaller")})
        # Another caller, because repeats are only counted.
        stale = self.create_user("leaver")
        kvctl([self.node], "user", "delete", "leaver")
        until(lambda: self.assertEqual(fetch(self.node, "GET /console/overview", headers=stale).status, 401))
        self.assertIn(("a user that is gone", "GetCaller"), self.refusals())

    def test_a_limited_role_still_sees_its_locks_leases_and_consumers(self) -> None:
        for name, grant in (("app", "read,write:default:app/"), ("browser", "read")):
            headers = self.create_user(name, grant)
            for page, text in (("locks", b"No locks"), ("leases", b"No leases"), ("consumers", b"No consumer groups")):
                self.assertIn(text, fetch(self.node, f"GET /console/{page}", headers=headers).body)

    def test_targets_are_readable_and_a_name_is_found_as_a_whole_word(self) -> None:
        self.create_user("u1", "read,write:default:app/")
        self.create_user("u10")
        kvctl([self.node], "keyspace", "create", "orders", "--audit=writes")
        kvctl([self.node], "keyspace", "update", "orders", "--split=off")
        kvctl([self.node], "settings", "set", "slow_request=1s")
        targets = {event.get("on") for event in self.events()}
        expected = {
            'name="u1" create=false add=["read,write:default:app/"]',
            'name="orders" split=off',
            'set=["slow_request=1s"]',
        }
        self.assertLessEqual(expected, targets)

        def logins(*query: str) -> list[str]:
            return [event["who"] for event in self.events(*query) if event["does"] == "Login"]

        self.assertEqual(logins("u1"), ["user u1", "user u10"])
        self.assertEqual(logins("u1", "--word"), ["user u1"])
