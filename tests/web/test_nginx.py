"""REST and the console below a path prefix of a real nginx that compresses. PICTURES=DIRECTORY keeps the pages."""

import gzip
import json
import re
import shutil
import subprocess
import unittest
from contextlib import closing
from http.client import HTTPConnection

from playwright.sync_api import expect

import test_console
from http_client import KEYS, Response, events, ok
from nodes import NET, ROOT, Node, cluster, get, until
from ports import http_port, spare_port
from tiers import HANG_SECONDS, long_tier

HOST = f"{NET}.91"
PORT = spare_port()
# Over plain HTTP to a name, a browser sends Origin and no Sec-Fetch-Site.
NAME = "proxy.test"
CONFIGURATION = """
daemon off; master_process off; pid nginx.pid; error_log stderr;
events {{}}
http {{
    access_log off; gzip on; gzip_types *; gzip_min_length 1;
    client_body_temp_path tmp; proxy_temp_path tmp; fastcgi_temp_path tmp; uwsgi_temp_path tmp; scgi_temp_path tmp;
    server {{
        listen {listen};
        location /plain/ {{ proxy_pass http://{node}/; }}
        {manual}
    }}
}}
"""


def request(method: str, path: str, body: bytes | None = None, headers: dict[str, str] | None = None) -> Response:
    with closing(HTTPConnection(HOST, PORT, timeout=HANG_SECONDS)) as connection:
        connection.request(method, path, body, {"Accept-Encoding": "gzip", **(headers or {})})
        response = connection.getresponse()
        content = response.read()
        is_compressed = response.headers["Content-Encoding"] == "gzip"
        return Response(response.status, response.headers, gzip.decompress(content) if is_compressed else content)


@long_tier("needs nginx and Chromium")
@unittest.skipUnless(shutil.which("nginx"), "needs nginx")
class BehindNginx(test_console.InBrowser):
    """`/kv/` has the manual's configuration, `/plain/` only `proxy_pass`."""

    browser_arguments = (f"--host-resolver-rules=MAP {NAME} {HOST}",)
    node: Node

    @classmethod
    def setUpClass(cls) -> None:
        super().setUpClass()
        cls.node = cls.enterClassContext(cluster(f"--http-hosts={NAME}", shards=4))[0]
        address = f"{cls.node.host}:{http_port()}"
        (manual,) = re.findall(r"```nginx\n(.*?)```", (ROOT / "docs/deployment.md").read_text(), re.DOTALL)
        manual = manual.replace("127.0.0.1:7101", address)
        file = cls.node.directory / "nginx.conf"
        file.write_text(CONFIGURATION.format(listen=f"{HOST}:{PORT}", node=address, manual=manual))
        nginx = cls.enterClassContext(subprocess.Popen(["nginx", "-e", "stderr", "-p", cls.node.directory, "-c", file]))
        cls.addClassCleanup(nginx.kill)
        until(lambda: get(f"http://{HOST}:{PORT}/kv/livez"))
        cls.origin = f"http://{NAME}:{PORT}/plain"

    def test_the_console_navigates_writes_and_watches_below_the_prefix(self) -> None:
        self.page.goto(f"{self.origin}/")
        expect(self.page).to_have_url(f"{self.origin}/console/overview")
        self.assert_shows(".totals", "3 of 3")
        self.check_layout("nginx-overview")
        self.page.evaluate("window.isSameDocument = true")
        for title in ("REST API", "Nodes", "Keys"):
            self.page.locator("nav").get_by_role("link", name=title, exact=True).click()
            self.assert_shows("h1", title)
        self.assertTrue(self.page.evaluate("window.isSameDocument"), "the script handles links")
        self.open("keys?prefix=proxied")
        self.press("Watch")
        self.assert_shows("#watching", "Watching")
        self.press("New key")
        self.page.locator("dialog fieldset").get_by_label("Key").fill("proxied//a")
        self.page.locator("dialog fieldset").get_by_label("Value").fill("through nginx")
        self.press("Preview")
        self.press("Apply")
        self.assert_shows("#changes", "through nginx")
        self.check_layout("nginx-keys")
        self.assertEqual(ok(self.node, f"GET {KEYS}/proxied//a")["value"], "through nginx")

    def test_the_weak_etag_of_a_compressed_response_guards_a_write(self) -> None:
        path = f"/plain{KEYS}/tagged"
        request("PUT", path, b"1")
        tag = request("GET", path).headers["ETag"]
        self.assertRegex(tag, "^W/")
        self.assertEqual(request("GET", path, headers={"If-None-Match": tag}).status, 304)
        self.assertEqual([request("PUT", path, b"2", {"If-Match": tag}).status for _ in range(2)], [200, 412])

    def test_events_are_not_buffered_and_resume_by_their_id(self) -> None:
        url = f"http://{HOST}:{PORT}/plain/v1/keyspaces/default/watch?key=watched"
        with events(url) as stream:
            event_id, _ = next(stream)
        ok(self.node, f"PUT {KEYS}/watched", b"1")
        with events(url, {"Last-Event-ID": event_id}) as stream:
            self.assertEqual(next(data for _, data in stream if data and data["changes"])["changes"][0]["value"], "1")

    def test_the_manuals_configuration_passes_keys_unchanged(self) -> None:
        self.assertEqual(request("GET", "/kv").headers["Location"], f"http://{HOST}:{PORT}/kv/")
        self.assertEqual(request("GET", "/kv/").headers["Location"], "console/overview")
        for encoded, key in {"a%2F%2Fb": "a//b", "c//d": "c//d", "e%2F..%2Ff": "e/../f", "g%3F%25%20": "g?% "}.items():
            self.assertEqual(request("PUT", f"/kv{KEYS}/{encoded}?ttl=1h", b"1").json["key"], key)
        largest = json.dumps({"value": "v" * (1 << 20)}).encode()
        self.assertEqual(request("PUT", f"/kv{KEYS}/large", largest, {"Content-Type": "application/json"}).status, 200)
