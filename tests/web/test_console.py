"""The console in a headless Chromium. PICTURES=DIRECTORY saves light, dark and narrow screenshots of each page."""

import json
import os
import shutil
import subprocess
import time
import unittest
from pathlib import Path

from playwright.sync_api import Browser, Locator, expect, sync_playwright

from http_client import KEYS, Json, fetch, ok
from nodes import BINARIES, NET, WAIT_SECONDS, Node, await_catalog, cluster, get, kvctl, until
from ports import grpc_port, http_port
from tiers import long_tier

PAGES = [
    "overview",
    "alerts",
    "events",
    "locks",
    "leases",
    "consumers",
    "audit",
    "overview?by=node",
    "map",
    "capacity",
    "nodes",
    "shards",
    "keys?prefix=",
    "keyspaces",
    "slow",
    "backups",
    "settings",
    "users",
    "nodes?node=1",
    "shards?shard=2",
]
TIME_ZONE = "Asia/Kolkata"
PASSWORD = "correct horse"
# A heat map needs ten samples, and each of four nodes samples at least one in 127 requests.
HEAT_REQUESTS = 2000
expect.set_options(timeout=WAIT_SECONDS * 1000)


@long_tier("needs Chromium")
@unittest.skipUnless(shutil.which("chromium"), "needs Chromium")
class InBrowser(unittest.TestCase):
    """No test may cause a JavaScript error, or a request to another origin."""

    browser: Browser
    browser_arguments: tuple[str, ...] = ()
    origin: str

    @classmethod
    def setUpClass(cls) -> None:
        cls.browser = cls.enterClassContext(sync_playwright()).chromium.launch(
            executable_path=shutil.which("chromium"),
            args=["--disable-gpu", "--no-proxy-server", *cls.browser_arguments],
        )

    def setUp(self) -> None:
        self.page = self.enterContext(
            self.browser.new_page(
                viewport={"width": 1360, "height": 820}, ignore_https_errors=True, timezone_id=TIME_ZONE
            )
        )
        faults: list[str] = []
        self.page.on("pageerror", lambda error: faults.append(str(error)))
        self.page.on("console", lambda line: faults.extend([line.text] * ("Content Security" in line.text)))
        self.page.on("request", lambda one: faults.extend([one.url] * (not one.url.startswith(self.origin))))
        self.addCleanup(self.assertEqual, faults, [])

    def open(self, name: str) -> None:
        self.page.goto(f"{self.origin}/console/{name}")
        expect(self.page.locator("h1")).to_be_visible()

    def press(self, name: str, within: Locator | None = None) -> None:
        (within or self.page).get_by_role("button", name=name, exact=True).click()

    def assert_shows(self, selector: str, text: str) -> None:
        expect(self.page.locator(selector)).to_contain_text(text, use_inner_text=True)

    def check_layout(self, name: str) -> None:
        """Asserts that the page needs no horizontal scrolling, even on a narrow screen. Saves the screenshots."""
        for kind, width in {"narrow": 380, "dark": 1360, "light": 1360}.items():
            self.page.set_viewport_size({"width": width, "height": 820})
            if directory := os.environ.get("PICTURES"):
                self.page.emulate_media(color_scheme="dark" if kind == "dark" else "light")
                self.page.screenshot(path=Path(directory, f"{name.replace('?', '-')}-{kind}.png"), full_page=True)
            self.assertLessEqual(self.page.evaluate("document.documentElement.scrollWidth"), width, name)


class WithUsers(InBrowser):
    """A secure cluster of four, over TLS, with an administrator, a viewer and a user of one prefix."""

    nodes: list[Node]
    key: dict[str, str]

    @classmethod
    def setUpClass(cls) -> None:
        super().setUpClass()
        cls.nodes = cls.enterClassContext(cluster("--slow-request=0s", secure=True, size=4, shards=4))
        cls.origin = f"https://{cls.nodes[0].host}:{http_port()}"
        kvctl(cls.nodes, "balance", "pause")
        kvctl(cls.nodes, "user", "create", "deploy", "--admin", "--no-password")
        cls.key = {"Authorization": "Bearer " + kvctl(cls.nodes, "key", "create", "deploy").strip()}
        await_catalog(cls.nodes)
        cls.rest("POST /v1/roles", {"name": "viewer", "grants": ["observe", "read:default"]})
        cls.rest("POST /v1/roles", {"name": "app", "grants": ["read,write:default:app/"]})
        for name, role in {"ann": "admin", "vic": "viewer", "app": "app"}.items():
            cls.rest("POST /v1/users", {"name": name, "password": PASSWORD, "roles": [role]})
        await_catalog(cls.nodes)

    @classmethod
    def rest(cls, line: str, body: Json | bytes | None = None) -> Json:
        return ok(cls.nodes[0], line, body, cls.key)

    def log_in(self, user: str, page: str) -> None:
        self.open(page)
        self.page.get_by_label("User").fill(user)
        self.page.get_by_label("Password").fill(PASSWORD)
        self.page.keyboard.press("Enter")
        self.assert_shows("aside", f"Log out {user}")

    def apply(self) -> None:
        self.press("Apply")
        expect(self.page.locator("dialog")).to_be_hidden()


class Console(WithUsers):
    """The pages and their forms."""

    def test_a_killed_node_is_named(self) -> None:
        self.log_in("ann", "overview")
        self.assert_shows(".totals", "4 of 4")
        number = ok(self.nodes[2], "GET /v1/node", None, self.key)["node"]
        self.nodes[2].kill()
        started_at = time.monotonic()
        self.assert_shows("main", f"({self.nodes[2].host}:{grpc_port()})")
        print(f"named after {time.monotonic() - started_at:.1f} s")
        self.assert_shows("#events", f"Node {number} stopped responding")
        shards = self.rest("GET /v1/shards")["shards"]
        affected = sum(replica["node"] == number for shard in shards for replica in shard["replicas"])
        self.assert_shows(".totals", f"Unavailable shards 0 of {len(shards)} Under-replicated shards {affected} of")
        self.page.locator(".totals a").click()
        expect(self.page.locator("#shards tbody tr")).to_have_count(affected)
        for name in ("overview", "alerts", "map", "shards"):
            self.open(name)
            self.check_layout(f"killed-{name}")
        self.open(f"nodes?node={number}")
        self.assert_shows("#replicas", "replica down")
        self.nodes[2].start()
        until(lambda: kvctl(self.nodes, "doctor"))

    def test_a_shard_moves_after_its_preview_and_not_before(self) -> None:
        def holders() -> set[int]:
            return {one["node"] for one in self.rest("GET /v1/shards/2")["shard"]["replicas"]}

        before, actions = holders(), self.rest("GET /v1/actions")
        self.log_in("ann", "shards?shard=2")
        self.press("Move")
        self.page.get_by_label("From").select_option(str(max(before)))
        self.press("Preview")
        self.assert_shows(".preview", f"node {max(before)} drops its replica")
        self.check_layout("move")
        self.assertEqual(self.rest("GET /v1/actions"), actions)
        self.apply()
        until(lambda: self.assertEqual(holders(), {1, 2, 3, 4} - {max(before)}))
        self.assert_shows("#actions", f"move replica from node {max(before)}")
        self.assert_shows("#actions", "Reason")

    def test_a_key_is_found_changed_and_deleted_while_a_watch_follows(self) -> None:
        path = f"{KEYS}/app/%3Cb%3E%22%26"
        self.rest(f"PUT {path}?ttl=1h", b"\n<img src=x>")
        self.log_in("app", "keys")
        expect(self.page.get_by_label("Prefix")).to_have_value("app/")
        self.page.keyboard.type("/app/<\n")
        expect(self.page.locator("[data-watch*='%3C']")).to_be_visible()
        self.assert_shows("#keys", 'app/<b>"&')
        self.press("Watch")
        self.assert_shows("#watching", "Watching")
        self.press("Edit")
        self.page.get_by_label("Expires in").fill("")
        self.press("Preview")
        self.assert_shows("ins", "Expires in = never")
        self.page.keyboard.press("Escape")
        self.press("Edit")
        expect(self.page.locator("textarea")).to_have_value("\n<img src=x>")
        self.page.locator("textarea").fill("<i>new</i>")
        self.press("Preview")
        self.assert_shows("ins", "<i>new</i>")
        self.check_layout("edit")
        with self.page.expect_request("**/batch") as sent:
            self.apply()
        self.assertIn('"expires_ms":', sent.value.post_data or "")
        self.assert_shows("#changes", "<i>new</i>")
        self.assertIn("ttl_ms", self.rest(f"GET {path}"))
        self.press("Delete")
        self.assert_shows(".preview", "cannot be undone")
        self.rest(f"PUT {path}", b"by somebody else")
        self.press("Apply")
        self.assert_shows("dialog .notice", "Another client has changed")
        self.page.keyboard.press("Escape")
        self.press("Delete")
        self.apply()
        self.assert_shows("#changes", "delete")
        self.assert_shows("main", "No keys have this prefix")
        self.check_layout("watch")

    def test_a_form_shows_its_preview_and_its_own_error_messages(self) -> None:
        self.rest(f"PUT {KEYS}/taken", b"")
        self.log_in("ann", "keys?keyspace=default")
        self.press("New key")
        self.page.locator("dialog fieldset").get_by_label("Key").fill("taken")
        for expires, message in [("soon", "Expires in: is not a duration"), ("1h", "already exists")]:
            self.page.get_by_label("Expires in").fill(expires)
            self.press("Preview")
            self.press("Apply")
            self.assert_shows("dialog .notice", message)
        self.open("users")
        self.press("New user")
        for label, value in {"Name": "cy", "Password": PASSWORD, "Roles": "app\nviewer"}.items():
            self.page.locator("dialog fieldset").get_by_label(label).fill(value)
        self.press("Preview")
        self.assert_shows(".diff", "+ Password = (hidden) + Roles = app, viewer")

    def test_a_users_etcd_keyspace_is_set_checked_and_cleared(self) -> None:
        self.addCleanup(self.rest, "DELETE /v1/users/patroni")
        self.log_in("ann", "users")
        self.press("New user")
        form = self.page.locator("dialog fieldset")
        field = form.get_by_label("etcd keyspace")
        form.get_by_label("Name").fill("patroni")
        field.fill("postgres")
        self.press("Preview")
        self.apply()
        row = self.page.locator("#users tr", has_text="patroni")
        expect(row).to_contain_text("postgres")
        self.check_layout("etcd-users")
        self.press("Edit", row)
        expect(field).to_have_value("postgres")
        field.fill("default")
        self.press("Preview")
        self.press("Apply")
        self.assert_shows("dialog .notice", "not an etcd keyspace")
        self.check_layout("etcd-user-refused")
        field.fill("")
        self.press("Preview")
        self.apply()
        expect(row).not_to_contain_text("postgres")

    def test_an_api_key_is_limited_and_a_webhook_is_tested(self) -> None:
        key_id = self.rest("POST /v1/api-keys", {"user": "app", "note": "nightly report"})["id"]
        self.addCleanup(self.rest, f"DELETE /v1/api-keys/{key_id}")
        # Nothing listens on this port.
        self.rest("PUT /v1/webhook", {"url": "http://127.0.0.1:1/hidden-path"})
        self.addCleanup(self.rest, "DELETE /v1/webhook")
        await_catalog(self.nodes)
        self.log_in("ann", "users")
        row = self.page.locator("tr", has_text=key_id)
        self.press("Edit", row)
        self.page.locator("dialog fieldset").get_by_label("Operations per second").fill("1500")
        self.press("Preview")
        self.apply()
        expect(row).to_contain_text("1,500")
        self.check_layout("api-keys")
        self.open("alerts")
        self.assert_shows("main", "Sending node")
        self.assertNotIn("hidden-path", self.page.content())
        self.check_layout("webhook")
        self.press("Send a test")
        self.press("Apply")
        self.assert_shows("dialog .notice", "cannot connect to the receiver")

    def test_a_collection_of_redis_is_shown_with_its_size_and_elements(self) -> None:
        kvctl(self.nodes, "keyspace", "create", "redis7", "--shards=4")
        self.addCleanup(self.rest, "DELETE /v1/keyspaces/redis7?confirm=redis7")
        await_catalog(self.nodes)
        self.log_in("ann", "keys?keyspace=redis7&prefix=")
        self.press("Watch")
        self.assert_shows("#watching", "Watching")
        self.rest("PUT /v1/keyspaces/redis7/keys/%FFpage", b"elements")
        redis = ("redis", "-n", "7")
        kvctl(self.nodes, *redis, "ZADD", "scores", "1.5", "<b>ann")
        self.assert_shows("#changes", "scores (zset)")
        expect(self.page.locator("#changes li")).to_have_count(1)
        self.open("keys?keyspace=redis7&prefix=")
        expect(self.page.locator("#keys tbody td")).to_have_text(
            ["scores", "zset", "<b>ann: 1.5", "1 member", "never", "Delete"]
        )
        self.open("slow?keyspace=redis7")
        self.assert_shows("main", "too few requests")
        names = [f"job-{number}-{'x' * 60}" for number in range(6000)]
        kvctl(self.nodes, *redis, "RPUSH", "queue", *names)
        kvctl(self.nodes, *redis, "SADD", "set", *names[:200])
        kvctl(self.nodes, *redis, "HSET", "hash", "name", "Ada", "about", "€" * 1000)
        kvctl(self.nodes, *redis, "EVAL", "for n = 1, 51 do redis.call('XADD', 'log', n, 'n', n) end", "0")
        kvctl(self.nodes, *redis, "EVAL", "redis.call('SET', 'page', string.rep('text ', 2^19))", "0")
        self.open("keys?keyspace=redis7&prefix=")
        sizes = ["2 fields", "51 entries", "2.5 MiB", "6,000 elements", "1 member", "200 members"]
        expect(self.page.locator("#keys tbody td:nth-child(4)")).to_have_text(sizes)
        next_page = self.page.get_by_role("link", name="Next page")
        expect(next_page).to_have_count(0)
        self.check_layout("redis")
        for key, *pages in [
            ("queue", "job-49-", "job-50-"),
            ("log", "n=50", "n=51"),
            ("hash", "€€… 2.9 KiB"),
            ("page", "text text"),
        ]:
            self.open(f"keys?keyspace=redis7&key={key}")
            self.check_layout(f"redis-{key}")
            for number, text in enumerate(pages):
                if number:
                    next_page.click()
                self.assert_shows("main", text)
        query: str | None = "?keyspace=redis7&key=set"
        members = []
        while query:
            self.open(f"keys{query}")
            members += self.page.locator("#elements td").all_inner_texts()
            query = next_page.get_attribute("href") if next_page.count() else None
        self.assertCountEqual(members, names[:200])
        refused = fetch(self.nodes[0], "GET /v1/keyspaces/redis7/keys/page", headers=self.key)
        self.assertIn("too long for one row", refused.json["detail"])

    def test_a_setting_is_changed_after_its_diff(self) -> None:
        self.log_in("ann", "settings")
        self.press("Change", self.page.get_by_role("row", name="merge_after"))
        for value, selector, message in [
            ("soon", "dialog .notice", "not a duration"),
            ("90m", ".diff", "= 2h + merge_after = 1h 30m"),
        ]:
            self.page.get_by_label("Value").fill(value)
            self.press("Preview")
            self.assert_shows(selector, message)
        self.check_layout("diff")
        self.assertEqual(kvctl(self.nodes, "settings", "get", "merge_after"), "2h\n")
        self.apply()
        await_catalog(self.nodes)
        self.assertEqual(kvctl(self.nodes, "settings", "get", "merge_after"), "1h 30m\n")

    def test_a_user_without_permissions_sees_no_button_and_is_refused(self) -> None:
        self.open("overview")
        self.check_layout("login")
        self.log_in("vic", "overview")
        for name in PAGES:
            self.open(name)
            self.assertEqual(self.page.locator("[data-form]").count(), 0, name)
        self.open("users")
        self.assert_shows("main", 'user "vic" may not')
        self.check_layout("refused")
        node = self.nodes[0]
        for user, line in [
            ("vic", "POST /v1/nodes/1/drain"),
            ("vic", f"DELETE {KEYS}/greeting"),
            ("app", "GET /console/map"),
        ]:
            token = ok(node, "POST /v1/login", {"user": user, "password": PASSWORD})["token"]
            self.assertEqual(fetch(node, line, headers={"Authorization": f"Bearer {token}"}).status, 403)
            self.assertEqual(fetch(node, line).status, 401)

    def test_every_page_shows_the_objects_that_its_forms_created(self) -> None:
        self.log_in("ann", "overview")
        for page, noun, fields in [
            ("keyspaces", "keyspace", {"Name": "orders"}),
            ("keys?prefix=", "key", {"Key": "user:7", "Value": '{"name": "Ada"}', "Expires": "30m"}),
            ("users", "role", {"Name": "billing", "Grants": "observe\nread,write:orders"}),
            ("users", "user", {"Name": "bea", "Roles": "billing"}),
            ("users", "tenant", {"Name": "acme", "Operations": "5000"}),
            ("backups", "schedule", {"Name": "nightly", "Target": str(self.nodes[0].directory / "backups")}),
        ]:
            self.open(page)
            self.press(f"New {noun}")
            for label, value in fields.items():
                self.page.locator("dialog fieldset").get_by_label(label).fill(value)
            self.press("Preview")
            self.apply()
            self.assert_shows("main", next(iter(fields.values())))
        seconds, requests = 40 if "PICTURES" in os.environ else 1, 0
        bench = f"-k default -o json bench mixed --keys 12 --warm-up 0s --duration {seconds}s --overwrite --keep"

        def heat() -> None:
            nonlocal requests
            requests += json.loads(kvctl(self.nodes, *bench.split()))["total"]["count"]
            self.assertGreaterEqual(requests, HEAT_REQUESTS)

        until(heat)
        self.open("slow")
        self.assert_shows(".heat", "slots")
        self.page.locator("#requests a").first.click()
        self.assert_shows("main", "Explanation")
        self.check_layout("explain")
        for name in [*PAGES, "keys?key=user:7", "api"]:
            self.open(name)
            self.assertEqual(self.page.locator("main .notice").all_inner_texts(), [])
            self.check_layout(name)


class Small(InBrowser):
    """The console of an insecure cluster of three nodes."""

    def test_a_drain_that_is_refused_names_the_command_that_forces_it(self) -> None:
        self.origin = f"http://{self.enterContext(cluster(shards=4))[0].host}:{http_port()}"
        self.open("nodes?node=1")
        self.press("Drain")
        self.assert_shows("dialog .notice", "kvctl node drain 1 --force quorum")


class Large(InBrowser):
    """The console of a generated cluster."""

    def test_no_page_of_300_nodes_has_100_kilobytes(self) -> None:
        address = f"{NET}.30:{http_port()}"
        self.origin = f"http://{address}"
        server = self.enterContext(subprocess.Popen([BINARIES / "examples/generated_cluster", address, "300"]))
        self.addCleanup(server.kill)
        until(lambda: get(f"{self.origin}/console/icon.svg"))
        for name in PAGES:
            started_at = time.monotonic()
            self.open(name)
            took, size = time.monotonic() - started_at, len(get(f"{self.origin}/console/{name}").encode())
            print(f"{name}: {took:.2f} s, {size} bytes")
            self.assertLess(size, 100_000)
            self.check_layout(f"large-{name}")
        self.open("map")
        expect(self.page.locator(".tiles a")).to_have_count(300)
        self.open("nodes")
        self.assert_shows("#nodes tbody tr:first-child", "kv-131.")
