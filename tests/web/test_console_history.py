"""Charts and events while nodes die and restart."""

from datetime import datetime
from zoneinfo import ZoneInfo

from playwright.sync_api import expect

from http_client import KEYS, ok
from nodes import Node, cluster, until
from ports import http_port
from test_console import TIME_ZONE, InBrowser

READS_PER_NODE = 50


def reads(node: Node) -> dict[int, int]:
    """The cluster's reads in each step that had any, by the step's end in seconds."""
    activity = ok(node, "GET /v1/activity")
    steps = enumerate(reversed(activity["points"]))
    return {activity["until_ms"] // 1000 - 10 * age: point["reads"] for age, point in steps if point["reads"]}


class History(InBrowser):
    """The history of an insecure cluster of three nodes."""

    def test_dead_and_restarted_nodes_do_not_rewrite_the_past(self) -> None:
        nodes = self.enterContext(cluster(shards=4))
        self.origin = f"http://{nodes[0].host}:{http_port()}"
        ok(nodes[0], f"PUT {KEYS}/greeting", b"hello")
        for node in nodes * READS_PER_NODE:
            ok(node, f"GET {KEYS}/greeting")
        until(lambda: self.assertGreaterEqual(sum(reads(nodes[0]).values()), 3 * READS_PER_NODE))
        past = reads(nodes[0])
        last_step = max(past)

        def past_of(node: Node) -> dict[int, int]:
            """Leaves out later steps, in which the console and the nodes make reads of their own."""
            return {end: count for end, count in reads(node).items() if end <= last_step}

        for node in nodes[1:]:
            node.kill()
            self.assertEqual(past_of(nodes[0]), past)

        self.open("overview")
        self.assert_shows(".totals", "Unavailable shards 5 of 5 Under-replicated shards 0")
        expect(self.page.locator("#events .bad")).to_have_count(2)
        chart = self.page.locator(".chart").first
        end, count = max(past.items())
        clock = datetime.fromtimestamp(end, ZoneInfo(TIME_ZONE)).strftime("%H:%M:%S")

        def hover() -> None:
            age = int(chart.get_attribute("data-until") or 0) // 1000 - end
            span = 10 * (chart.locator("[data-values]").first.get_attribute("data-values") or "").count("|")
            width = chart.locator("svg").evaluate("plot => plot.clientWidth") - 1
            chart.locator("svg").hover(position={"x": width * (1 - age / span), "y": 60})
            *_, time, name, value, _, _ = self.page.locator(".cursor").inner_text().split()
            self.assertEqual((time, name), (clock, "reads"))
            self.assertAlmostEqual(float(value), count / 10, delta=0.5)

        until(hover)
        self.page.get_by_role("link", name="By node").click()
        expect(chart.locator("figcaption i")).to_have_text(["node 1", "node 2", "node 3"])
        chart.press("ArrowLeft")
        expect(self.page.locator(".cursor b", has_text="\N{EN DASH}")).to_have_count(2)
        self.check_layout("outage")

        # The restarted node recovers all three histories from the survivor, and then outlives it.
        nodes[1].start()
        self.assert_shows("#events", "responds again")
        shown = chart.get_attribute("data-until")
        until(lambda: self.assertGreater(ok(nodes[1], "GET /v1/activity")["until_ms"], int(shown or 0) + 10_000))
        nodes[0].kill()
        self.assertEqual(past_of(nodes[1]), past)
        kinds = [event["kind"] for event in ok(nodes[1], "GET /v1/events?limit=100")["events"]]
        self.assertEqual(kinds.count("start"), 4)
