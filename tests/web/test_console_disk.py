"""The console's Disk usage page in a headless Chromium, and the REST routes behind it."""

import os

from playwright.sync_api import expect

from http_client import fetch
from nodes import kvctl, until
from test_console import WithUsers


class DiskUsage(WithUsers):
    """The report, the compaction and their permissions."""

    def status_of(self, line: str) -> int:
        """Returns the status of a request by the user who is logged in."""
        key = {"Authorization": "Bearer " + self.page.evaluate("sessionStorage.token")}
        return fetch(self.nodes[0], line, None, key).status

    def test_an_administrator_compacts_and_sees_pins_and_missing_nodes(self) -> None:
        kvctl(self.nodes, "keyspace", "create", "orders", "--shards=1", "--retention=1h")
        for _ in range(4):
            self.rest("PUT /v1/keyspaces/orders/keys/invoice", os.urandom(500_000))
        kvctl(self.nodes, "-k", "orders", "pin", "create")
        self.log_in("ann", "disk")
        expect(self.page.locator("#nodes tbody tr")).to_have_count(4)
        self.assert_shows("#pins", "orders")
        self.press("Compact all")
        self.apply()
        until(lambda: self.assertFalse(any(node["running"] for node in self.rest("GET /v1/compaction")["nodes"])))
        largest = self.rest("GET /v1/disk")["keyspaces"][0]
        self.assertEqual(largest["keyspace"], "orders")
        self.assertGreater(largest["data"]["retained_bytes"], 2 * largest["data"]["live_bytes"])
        self.assertIn("ann", kvctl(self.nodes, "audit", "query", "Compact"))

        self.nodes[3].kill()
        self.addCleanup(self.nodes[3].start)
        self.open("disk")
        self.assert_shows("main", "is not included")
        expect(self.page.locator("#nodes tbody tr")).to_have_count(3)
        self.check_layout("disk")
        self.page.get_by_role("link", name="node 1", exact=True).click()
        expect(self.page.locator("#nodes tbody tr")).to_have_count(1)
        self.press("Compact")
        self.apply()

    def test_a_viewer_sees_the_usage_but_cannot_compact(self) -> None:
        self.log_in("vic", "disk")
        self.assert_shows("#keyspaces", "default")
        expect(self.page.get_by_role("button", name="Compact")).to_have_count(0)
        self.assertEqual(self.status_of("POST /v1/compaction"), 403)
        self.assertEqual(self.status_of("GET /v1/disk?node=99"), 404)

    def test_a_user_without_observe_is_refused(self) -> None:
        self.log_in("app", "disk")
        self.assert_shows("main", "the observe permission is required")
        self.assertEqual([self.status_of("GET /v1/disk"), self.status_of("GET /v1/compaction")], [403, 403])
