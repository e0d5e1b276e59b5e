"""The console's key browser, coordination pages, audit log and support bundle, in a headless Chromium."""

import json
import os
import re
import subprocess
from functools import partial
from urllib.parse import quote

from playwright.sync_api import expect

from http_client import KEYS, fetch
from nodes import BINARIES, await_catalog, kvctl, until
from ports import grpc_port
from test_console import PASSWORD, WithUsers

# More keys than the prefix tree scans.
MANY_KEYS = 24_000


class Data(WithUsers):
    """Each test has its own keys."""

    def create(self, keyspace: str, *arguments: str) -> None:
        kvctl(self.nodes, "keyspace", "create", keyspace, *arguments)
        await_catalog(self.nodes)

    def put(self, keyspace: str, keys: list[str]) -> None:
        for first in range(0, len(keys), 1000):
            operations = [{"key": key, "value": "1"} for key in keys[first : first + 1000]]
            self.rest(f"POST /v1/keyspaces/{keyspace}/batch?timeout=60s", {"operations": operations})

    def start_kvctl(self, *arguments: str) -> None:
        node = self.nodes[0]
        command = [str(BINARIES / "kvctl"), f"--endpoints={node.host}:{grpc_port()}", *arguments]
        process = subprocess.Popen(command, env={**os.environ, **node.env}, stderr=subprocess.DEVNULL)
        self.addCleanup(self.enterContext(process).terminate)

    def refresh_until(self, text: str) -> None:
        def refresh() -> None:
            with self.page.expect_response(self.page.url):
                self.press("Refresh")
            self.assertIn(text, " ".join(self.page.locator("main").inner_text().split()))

        until(refresh)

    def assert_tree(self, *rows: str) -> None:
        expect(self.page.locator("#tree a")).to_have_text(list(rows), use_inner_text=True)

    def follow(self, name: str) -> None:
        self.page.locator("main").get_by_role("link", name=name).first.click()

    def test_the_tree_leads_to_any_key_and_follows_the_pattern(self) -> None:
        self.create("shop")
        self.put("shop", ["user:1:cart", "user:1:name", "user:2:cart", "<b>&/+ #", "plain"])
        self.rest("PUT /v1/keyspaces/shop/keys/%FF%00/x", b"binary key")
        self.log_in("ann", "keys?keyspace=shop")
        self.assert_tree("All keys 6", "<b>&/ 1", "user: 3", "hex:ff002f 1")
        self.check_layout("tree")
        for branch, row in {"<b>&/": "<b>&/+ #", "hex:ff002f": "binary key"}.items():
            self.follow(branch)
            self.assert_tree("All keys", f"{branch} 1")
            self.assert_shows("#keys", row)
            self.follow("All keys")
        self.follow("user:")
        self.assert_tree("All keys", "user: 3", "1: 2", "2: 1")
        self.page.get_by_label("Pattern").fill("*:cart")
        self.press("Find")
        self.assert_tree("All keys", "user: 2", "1: 1", "2: 1")
        expect(self.page.locator("#keys a")).to_have_text(["user:1:cart", "user:2:cart"])

    def test_long_keys_differ_and_internal_rows_stay_shown_while_the_user_browses(self) -> None:
        self.create("index", "--range")
        keys = [f"by-user/0cfde210-234c-4581-9d87-8ee96f1bc54e/20300104T173805.000000Z/order-{one}" for one in (1, 2)]
        self.put("index", keys)
        kvctl(self.nodes, "-k", "index", "lease", "grant", "1h")
        self.log_in("ann", "keys?keyspace=index")
        expect(self.page.locator("#keys a")).to_have_text([re.compile(f"^by-user/.*order-{one}$") for one in (1, 2)])
        expect(self.page.locator("#keys abbr").first).to_have_attribute("title", keys[0])
        self.check_layout("long-keys")
        self.follow("Show internal rows")
        self.assert_tree("All keys 3", "by-user/ 2", "lease: 1")
        self.follow("lease:")
        self.assert_tree("All keys", "lease: 1")
        self.page.get_by_label("Prefix", exact=True).fill("")
        self.press("Find")
        self.assert_tree("All keys 3", "by-user/ 2", "lease: 1")
        self.follow("Hide internal rows")
        self.assert_tree("All keys 2", "by-user/ 2")

    def complete_counts(self, keyspace: str, before: str) -> None:
        self.open(f"keys?keyspace={keyspace}&prefix=")
        self.assertRegex(" ".join(self.page.locator("main").inner_text().split()), before)
        self.check_layout(f"tree-{keyspace}")
        self.press("Count all")
        expect(self.page.locator("[data-count]")).to_be_enabled()
        self.assertEqual(self.page.locator("#toast").text_content(), "")

    def test_large_counts_are_marked_until_they_are_completed(self) -> None:
        self.log_in("ann", "keys")
        for kind, before in {"hash": r"b/ \d+\+ Found in a sample of", "range": r"a/ 1,000\+ b/ 100 "}.items():
            self.create(kind, f"--{kind}")
            self.put(kind, [f"a/{number}" for number in range(MANY_KEYS)] + [f"b/{number}" for number in range(100)])
            # Scans also end by time, so a busy node shows other counts or misses b/. This page never refreshes itself.
            until(partial(self.complete_counts, kind, before))
            self.assert_tree(f"All keys {MANY_KEYS + 100:,}", f"a/ {MANY_KEYS:,}", "b/ 100")

    def test_a_small_keyspace_does_not_look_empty(self) -> None:
        self.create("tiny")
        self.put("tiny", ["a", "b"])
        self.log_in("ann", "keyspaces")
        expect(self.page.get_by_role("row").filter(has_text="tiny")).to_contain_text("< 1 MiB")
        self.assertRegex(kvctl(self.nodes, "shard", "list"), "tiny .* < 1 MiB")

    def test_a_redis_collection_counts_as_one_key(self) -> None:
        self.create("redis3", "--shards=4")
        kvctl(self.nodes, "redis", "-n", "3", "RPUSH", "jobs:mail", *["x" * 100] * 2000)
        self.log_in("ann", "keys?keyspace=redis3&prefix=")
        self.assert_tree("All keys 1", "jobs: 1")
        self.assertEqual(self.rest("GET /console/count.json?keyspace=redis3")["count"], 1)

    def test_json_is_indented_and_its_numbers_are_not_rounded(self) -> None:
        value = '{"id":12345678901234567890123,"tags":["<img src=x>"],"price":1.10}'
        self.rest(f"PUT {KEYS}/json", value.encode())
        self.log_in("ann", "keys?key=json")
        indented = '{\n  "id": 12345678901234567890123,\n  "tags": [\n    "<img src=x>"\n  ],\n  "price": 1.10\n}'
        self.assertEqual(self.page.locator(".value").text_content(), indented)
        self.check_layout("json")
        self.follow("Raw")
        self.assert_shows(".value", value)
        self.press("Edit")
        expect(self.page.locator("textarea")).to_have_value(value)

    def test_locks_leases_and_consumers_are_listed_as_far_as_the_role_allows(self) -> None:
        self.log_in("ann", "locks")
        for name, owner, state in [
            ("app/<b>*", "web-1", "holds"),
            ("app/<b>*", "web-2", "waits"),
            ("report", "cron", "holds"),
        ]:
            self.start_kvctl("lock", name, f"--owner={owner}", "--lease=60s", "--", "sleep", "300")
            self.refresh_until(f"{name} {state} {owner} exclusive")
        self.check_layout("locks-held")
        kvctl(self.nodes, "lease", "grant", "1h", "--owner=<i>worker")
        self.open("leases")
        self.assert_shows("#leases", "<i>worker 1h 0m in")
        self.check_layout("leases-held")
        self.start_kvctl("consumer", "read", "mails", "--prefix=order/", "--parts=2", "--owner=mailer")
        self.open("consumers")
        self.refresh_until("mails reading order/ 1 2")
        self.check_layout("consumers-reading")
        self.follow("mails")
        expect(self.page.locator("#parts td.prose")).to_have_text(["mailer", "mailer"])
        self.check_layout("consumer")
        self.press("Log out ann")
        self.log_in("app", "locks")
        expect(self.page.locator("#locks td:first-child")).to_have_text(["app/<b>*"] * 2)
        for page, text in {
            f"locks?q={quote('app/<b>*')}": "1 lock",
            "locks?q=*": "No locks",
            "leases": "No leases",
            "consumers": "No consumer groups",
            "events": "observe permission",
            "audit": "manage permission",
            "keys?prefix=": "keys that begin with app/",
        }.items():
            self.open(page)
            self.assert_shows("main", text)
        expect(self.page.locator("[data-download]")).to_have_count(0)
        self.assert_tree("app/ 0")
        token = self.rest("POST /v1/login", {"user": "app", "password": PASSWORD})["token"]
        self.assertEqual(
            fetch(self.nodes[0], "GET /console/count.json", None, {"Authorization": f"Bearer {token}"}).status, 403
        )

    def test_the_audit_log_is_searched_and_verified(self) -> None:
        self.create("audited", "--audit=writes")
        self.put("audited", ["order/7"])
        self.put("audited", ["order/8"])
        fetch(self.nodes[0], "POST /v1/login", {"user": "vic", "password": "wrong"})
        self.log_in("ann", "audit")
        self.assert_shows("#audit", "CreateKeyspace")
        expect(self.page.locator("#audit .bad").first).to_be_visible()
        self.check_layout("audit-lines")
        self.page.get_by_label("Keyspace", exact=True).fill("audited")
        self.press("Find")
        expect(self.page.locator("#audit td:nth-child(4)")).to_have_text(3 * [re.compile("audited")])
        self.page.get_by_label("Key", exact=True).fill("order/7")
        self.press("Find")
        expect(self.page.locator("#audit td:nth-child(4)")).to_have_text(["audited"])
        expect(self.page.locator("#audit .state")).to_have_text(["allowed"])
        self.follow("Verify integrity")
        expect(self.page.locator("#logs .state")).to_have_text(["intact"] * 4)
        self.check_layout("audit-verified")
        self.open("events?q=audited")
        expect(self.page.locator("#events td.prose")).to_have_text(["Keyspace audited was created"])

    def test_a_viewer_downloads_the_support_bundle(self) -> None:
        self.log_in("vic", "overview")
        with self.page.expect_download() as download:
            self.press("Support bundle")
        self.assertRegex(download.value.suggested_filename, r"^kv-.*\.json$")
        self.assertIn("Node 1 started", str(json.loads(download.value.path().read_text())))
