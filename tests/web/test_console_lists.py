"""The console's lists of keys and consumer groups, and kvctl's counts, without a browser."""

import html
import json
import re
import unittest
from collections.abc import Mapping

from http_client import fetch, ok
from nodes import Node, await_catalog, cluster, kvctl, until
from tiers import long_tier

INDEX = "by-user/0cfde210-234c-4581-9d87-8ee96f1bc54e/2030-01-04T17:38:05.000000Z/"
# The most keyspaces that one view of the Consumers page scans.
KEYSPACES_MAX = 64


def page(node: Node, path: str, headers: Mapping[str, str] | None = None) -> str:
    """The visible text of a page, without its navigation and its search form."""
    body = fetch(node, f"GET /console/{path}", headers=headers).body.decode()
    return " ".join(html.unescape(re.sub("<[^>]*>", " ", body.partition("</form>")[2])).split())


def create_group(nodes: list[Node], keyspace: str, name: str) -> None:
    kvctl(nodes, "-k", keyspace, "consumer", "read", name, "--parts=1", "--idle=1ms")


class Lists(unittest.TestCase):
    """On one node of a secure cluster. Each test has its own keyspaces, and `default` stays empty."""

    nodes: list[Node]
    admin: dict[str, str]

    @classmethod
    def setUpClass(cls) -> None:
        cls.nodes = cls.enterClassContext(cluster(secure=True, size=1, shards=1))
        cls.admin = cls.user("ann", "read,write,observe,operate,manage")

    @classmethod
    def user(cls, name: str, *grants: str) -> dict[str, str]:
        """Creates a user, and returns the headers with its API key."""
        kvctl(cls.nodes, "role", "create", name, *(f"--grant={grant}" for grant in grants))
        kvctl(cls.nodes, "user", "create", name, "--role", name, "--no-password")
        return {"Authorization": "Bearer " + kvctl(cls.nodes, "api-key", "create", name).strip()}

    def create(self, keyspace: str, *keys: str) -> None:
        kvctl(self.nodes, "keyspace", "create", keyspace, "--range")
        for key in keys:
            kvctl(self.nodes, "-k", keyspace, "put", key, "1")

    def assert_shows(self, path: str, pattern: str, headers: Mapping[str, str] | None = None) -> str:
        """Waits until the page matches, because the console caches the cluster's state. Returns the page's text."""
        shown = ""

        def check() -> None:
            nonlocal shown
            shown = page(self.nodes[0], path, headers or self.admin)
            self.assertRegex(shown, pattern)

        until(check)
        return shown

    def test_long_keys_and_prefixes_show_the_part_in_which_they_differ(self) -> None:
        filler = "x" * 80
        self.create(
            "long", *(f"{INDEX}order-{order}" for order in (1001, 1002)), f"{filler}A{filler}/", f"{filler}B{filler}/"
        )
        self.assert_shows(
            f"keys?keyspace=long&prefix={INDEX}", r"2 keys .* by-user/\S+/order-1001 .* by-user/\S+/order-1002 "
        )
        self.assert_shows("keys?keyspace=long&prefix=x", r"Prefixes .*xAx.*xBx.* 2 keys .*xAx.*xBx")
        form = fetch(
            self.nodes[0], f"GET /console/forms/key/delete?keyspace=long&key={INDEX}order-1001", None, self.admin
        )
        self.assertIn(f"<b>{INDEX}order-1001</b> will be deleted", form.body.decode())

    def test_the_keys_page_opens_with_keys_that_the_user_may_read(self) -> None:
        self.create("open-a", "other/1")
        self.create("open-b", "app/1", "other/2")
        reader = self.user("reader", "read:open-a:app/", "read:open-b:app/")
        shown = self.assert_shows("keys", "keys that begin with app/ .* 1 key .* app/1 ", reader)
        self.assertNotIn("other/", shown)
        self.assert_shows("keys?keyspace=open-a", "No keys have this prefix", reader)
        self.assert_shows("keys?keyspace=open-b", "2 keys .* app/1 .* other/2 ")
        self.assert_shows("keys", r"[1-9]\d* keys? ")
        self.assert_shows("keys", "may not read the keys .*", self.user("writer", "write:open-a"))

    def test_internal_rows_are_listed_and_counted_only_on_request(self) -> None:
        self.create("mixed", "consumer:{42}:email")
        lease = kvctl(self.nodes, "-k", "mixed", "lease", "grant", "1h").strip()
        kvctl(self.nodes, "-k", "mixed", "put", "session", "1", f"--lease={lease}")
        self.assertNotIn(
            "lease:", self.assert_shows("keys?keyspace=mixed", "All keys 2 .* 2 keys .*:email .* session ")
        )
        self.assert_shows("keys?keyspace=mixed&rows=all", f"All keys 3 .* 3 keys .* lease:{lease}")
        for query, flags, count in (("", ["--user-keys-only"], 2), ("&rows=all", [], 3)):
            counted = ok(self.nodes[0], f"GET /console/count.json?keyspace=mixed{query}", None, self.admin)
            self.assertEqual(counted["count"], count)
            self.assertEqual(kvctl(self.nodes, "-k", "mixed", "scan", "--count", *flags), f"{count}\n")
            listed = json.loads(kvctl(self.nodes, "-k", "mixed", "-o", "json", "scan", *flags))
            self.assertEqual(len(listed["entries"]), count)

    def test_the_groups_of_all_keyspaces_are_listed_as_far_as_the_role_allows(self) -> None:
        for keyspace, group in (("shop", "app/mails"), ("stock", "counts")):
            self.create(keyspace)
            create_group(self.nodes, keyspace, group)
            kvctl(self.nodes, "-k", keyspace, "put", "order", "1")
        age = r"[\d.]+m?s"
        self.assert_shows(
            "consumers", f"shop app/mails no members all keys 0 1 {age} .* stock counts no members all keys 0 1 {age} "
        )
        self.assertNotIn("counts", self.assert_shows("consumers?keyspace=shop", "1 consumer group .* app/mails"))
        self.assert_shows("consumers?q=co", "1 consumer group .* counts")
        self.assert_shows("consumers?keyspace=stock&name=counts", f"Keyspace stock .* Backlog {age} Retention")

        limited = self.user("limited", "read:shop:app/", "read:stock:app/")
        shown = self.assert_shows("consumers", "1 consumer group .* app/mails .* not permitted", limited)
        self.assertNotIn("Incomplete", shown)
        self.assert_shows(
            "consumers", f"shop app/mails no members \\S \\d \\S {age} ", self.user("observer", "observe")
        )
        browser = self.user("browser", "read")
        self.assert_shows("consumers", "Incomplete Listing all keyspaces needs the observe permission", browser)
        self.assert_shows("consumers?keyspace=stock", "^1 consumer group .* counts", browser)
        self.assert_shows("consumers", "read permission is required", self.user("stranger"))

        kvctl(self.nodes, "-k", "stock", "consumer", "delete", "counts")
        self.assertNotIn("counts", page(self.nodes[0], "consumers", self.admin))


@long_tier("creates many keyspaces, and stops nodes")
class ConsumerLimits(unittest.TestCase):
    """Each test has its own insecure cluster."""

    def test_a_group_is_listed_among_more_keyspaces_than_a_page_scans(self) -> None:
        nodes = self.enterContext(cluster(size=1, shards=1))
        for number in range(KEYSPACES_MAX + 5):
            kvctl(nodes, "keyspace", "create", f"tenant{number:02}", "--range")
        create_group(nodes, f"tenant{KEYSPACES_MAX:02}", "mails")
        first = f"Searched keyspaces 1 to 64 of 70.* Next keyspaces .* tenant{KEYSPACES_MAX} mails no members all keys"
        until(lambda: self.assertRegex(page(nodes[0], "consumers"), first))
        self.assertRegex(
            page(nodes[0], f"consumers?skip={KEYSPACES_MAX}"), "keyspaces 65 to 70 of 70.* mails no members"
        )

    def test_the_console_and_kvctl_name_retention_for_a_lost_group(self) -> None:
        nodes = self.enterContext(cluster(size=1, shards=1))
        kvctl(nodes, "keyspace", "create", "shop", "--range")
        create_group(nodes, "shop", "mails")
        kvctl(nodes, "keyspace", "update", "shop", "--retention=0")
        kvctl(nodes, "-k", "shop", "put", "order", "1")
        # Without retention, a restart discards the changes.
        nodes[0].stop()
        nodes[0].start()
        reset = "kvctl -k shop consumer reset mails"
        lost = f"Backlog lost Retention none .* retention no longer covers.* {reset}"
        until(lambda: self.assertRegex(page(nodes[0], "consumers?keyspace=shop&name=mails"), lost))
        with self.assertRaisesRegex(AssertionError, f"{reset}.*kvctl keyspace update shop --retention"):
            kvctl(nodes, "-k", "shop", "consumer", "read", "mails", "--idle=60s")

    def test_an_unavailable_keyspace_is_named_and_hides_no_other_group(self) -> None:
        nodes = self.enterContext(cluster(balancing=False))
        kvctl(nodes, "keyspace", "create", "fragile", "--range", "--replicas=1")
        await_catalog(nodes)
        create_group(nodes, "default", "mails")
        create_group(nodes, "fragile", "counts")
        (shard,) = (one for one in ok(nodes[0], "GET /v1/shards")["shards"] if one["keyspace"] == "fragile")
        (victim,) = (node for node in nodes if ok(node, "GET /v1/node")["node"] == shard["replicas"][0]["node"])
        survivor = next(node for node in nodes if node is not victim)
        victim.kill()
        expected = "Incomplete Could not search keyspace fragile: .* No response from node .* default mails no members"
        until(lambda: self.assertRegex(page(survivor, "consumers"), expected))
