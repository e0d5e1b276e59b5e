"""The console's Capacity page in a headless Chromium."""

from playwright.sync_api import expect

from http_client import fetch
from nodes import kvctl
from test_console import WithUsers


class Capacity(WithUsers):
    """The report, its form and its refusals."""

    def test_a_viewer_plans_for_more_load_and_sees_an_outage(self) -> None:
        self.log_in("vic", "capacity")
        expect(self.page.locator("#now tbody tr")).to_have_count(4)
        self.assert_shows("#notes", "No node has a zone")
        self.assert_shows("#basis", "1-minute average")
        self.check_layout("capacity-idle")

        # The page refreshes while the field has a value that is not submitted yet.
        self.page.get_by_label("Times the load").fill("7.5")
        for node, zone in enumerate(["east", "east", "west", "west"], start=1):
            kvctl(self.nodes, "node", "set", str(node), "--zone", zone)
        kvctl(self.nodes, "bench", "put", "--keys=100", "--rate=1000", "--duration=6s", "--keep")
        self.assert_shows(".scenarios", "No quorum without zone")
        self.press("Plan")
        self.assert_shows("#sizing", "7.5 times the load")
        self.assert_shows("#grown", "cores")
        self.check_layout("capacity-loaded")

        self.open("capacity?times=0")
        self.assert_shows("main", "must be a number from 1 to 1000")

    def test_a_user_without_observe_is_refused(self) -> None:
        self.log_in("app", "capacity")
        self.assert_shows("main", "the observe permission is required")
        key = {"Authorization": "Bearer " + self.page.evaluate("sessionStorage.token")}
        self.assertEqual(fetch(self.nodes[0], "GET /v1/capacity", None, key).status, 403)
