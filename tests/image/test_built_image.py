"""Builds the image with buildah, and runs the `docker run` commands of the README and the manual in it.

IMAGE_BASE names the root of a Debian system, which scripts/proof prepares.
"""

import json
import os
import re
import signal
import tempfile
import unittest
from pathlib import Path
from typing import ClassVar

from control_plane import private_network
from engine import Container, Image, load, parse_run
from nodes import BINARIES, ROOT, get, run, until
from tiers import long_tier

SINGLE = "kv --bootstrap --open-to-the-network"


def documented(page: str) -> list[str]:
    return re.findall(r"^docker run (?:.*\\\n)*.*", (ROOT / page).read_text(), re.MULTILINE)


@long_tier("builds the image")
@unittest.skipUnless(os.geteuid() == 0 and os.environ.get("IMAGE_BASE"), "needs root, buildah and IMAGE_BASE")
class BuiltImage(unittest.TestCase):
    """Each test has its own network, so the documented ports are free."""

    image: ClassVar[Image]

    @classmethod
    def setUpClass(cls) -> None:
        directory = Path(cls.enterClassContext(tempfile.TemporaryDirectory(prefix="kv-test-")))
        run("nice", ROOT / "tests/image/build", os.environ["IMAGE_BASE"], BINARIES, directory)
        cls.image = load(directory / "image.tar", directory)

    def setUp(self) -> None:
        self.volumes = Path(self.enterContext(tempfile.TemporaryDirectory(prefix="kv-test-")))
        self.enterContext(private_network())

    def start(self, command: str) -> Container:
        return Container(self.image, self.volumes, command)

    def check_protocols(self, command: str) -> tuple[str | Path, ...]:
        """Writes and reads through each published port. Returns the command that runs kvctl."""
        ports = {inner: outer for _, outer, inner in (mapping.split(":") for mapping in parse_run(command).publish)}
        kvctl = (BINARIES / "kvctl", f"--endpoints=127.0.0.1:{ports['7001']}")
        run(*kvctl, "put", "greeting", "hello")
        self.assertIn("hello", get(f"http://localhost:{ports['7101']}/v1/keyspaces/default/keys/greeting"))
        until(lambda: self.assertEqual(run("redis-cli", "-p", ports["6379"], "set", "visits", "1"), "OK\n"))
        etcd = ("curl", "--fail", "--silent", "--noproxy", "*", "--data", '{"key": "YQ==", "value": "Yg=="}')
        until(lambda: self.assertIn("revision", run(*etcd, f"http://127.0.0.1:{ports['2379']}/v3/kv/put")))
        return kvctl

    def test_the_documented_commands_serve_all_four_protocols(self) -> None:
        commands = documented("README.md") + documented("docs/deployment.md")
        self.assertGreaterEqual(len(commands), 3)
        for command in commands:
            with self.subTest(command), self.start(command) as container:
                container.await_health()
                self.check_protocols(command)
                self.assertEqual(container.stop(), 0)

    def test_two_containers_with_other_mapped_ports_stay_apart(self) -> None:
        (first,) = documented("README.md")
        second = re.sub(r"127\.0\.0\.1:(\d+):", r"127.0.0.1:1\1:", first)
        for command in (first, second):
            self.enterContext(self.start(command)).await_health()
        kvctls = [self.check_protocols(command) for command in (first, second)]
        for number, kvctl in enumerate(kvctls):
            run(*kvctl, "put", "container", str(number))
        self.assertEqual([run(*kvctl, "get", "container").strip() for kvctl in kvctls], ["0", "1"])

    def test_a_volume_survives_new_containers_and_doctor_reports_the_killed_ones(self) -> None:
        (command,) = (command for command in documented("docs/deployment.md") if "--volume" in command)
        for number, how in enumerate((signal.SIGTERM, signal.SIGKILL, signal.SIGKILL)):
            with self.start(command) as container:
                container.await_health()
                container.execute("kvctl", "put", f"key{number}", "kept")
                container.stop(how)
        with self.start(command) as container:
            container.await_health()
            self.assertEqual(container.execute("kvctl", "scan", "--prefix", "key").count("kept"), 3)
            findings = json.loads(container.execute("sh", "-c", "kvctl -o json doctor || true"))["findings"]
            found = {finding["problem"]: finding for finding in findings}
            self.assertIn("2 unclean restarts", found["unclean-restarts"]["what"])
            self.assertIn("docker events", found["unclean-restarts"]["help"][0]["command"])
            self.assertNotIn("endpoint-unknown", found)
            container.execute("kvctl", "debug", "bundle")

    def test_without_the_flag_the_node_names_it_and_exits(self) -> None:
        for flag in ("--dev", "--bootstrap"):
            with self.subTest(flag), self.start(f"docker run kv {flag}") as container:
                self.assertEqual(container.wait(), 2)
                self.assertRegex(container.output(), r"has 1 error:\n.*--open-to-the-network")

    def test_the_health_check_follows_the_http_port_and_ignores_proxies(self) -> None:
        proxies = "--env http_proxy=http://127.0.0.1:1 --env ALL_PROXY=http://127.0.0.1:1"
        for rest in (f"--env KV_HTTP_LISTEN=0.0.0.0:8080 {SINGLE}", f"{SINGLE} --http-listen [::]:8080"):
            with self.subTest(rest), self.start(f"docker run {proxies} {rest}") as container:
                container.await_health()
        with self.start("docker run kv --open-to-the-network --advertise a:7001 --join 127.0.0.1:1") as container:
            until(lambda: container.execute("curl", "--fail", "http://127.0.0.1:7101/livez"))
            self.assertRaisesRegex(AssertionError, "503", container.check_health)

    def test_any_user_in_group_0_can_use_a_new_volume_and_others_get_the_remedy(self) -> None:
        with self.start(f"docker run --user 1234:0 {SINGLE}") as container:
            container.await_health()
        (self.volumes / "host").mkdir(0o755)
        cases = {
            "--volume host:/var/lib/kv": "user 0, but this process runs as user 10001: .*chown -R 10001:10001",
            "--user 1234:1234": "user 10001, but this process runs as user 1234: .*--user 1234:0",
        }
        for option, remedy in cases.items():
            with self.subTest(option), self.start(f"docker run {option} {SINGLE}") as container:
                self.assertEqual(container.wait(), 1, container.output())
                self.assertRegex(container.output(), f"/var/lib/kv belongs to {remedy}")

    def test_the_image_has_its_tag_labels_ports_and_licence(self) -> None:
        self.assertIn("docker.io/library/kv:test", self.image.tags)
        labels = {
            name.rpartition(".")[2]: value for name, value in self.image.config["Labels"].items() if "open" in name
        }
        expected = {"version": "1.2.3+4", "revision": "0123456789", "source": "https://example.org/kv"}
        self.assertEqual(labels, expected | {"title": "kv", "licenses": "Apache-2.0"})
        self.assertCountEqual(self.image.config["ExposedPorts"], ["7001/tcp", "7101/tcp", "6379/tcp", "2379/tcp"])
        self.assertIn("Apache License", (self.image.root / "usr/share/doc/kv/LICENSE").read_text())
        self.assertEqual((self.image.root / "var/lib/kv-backups").stat().st_uid, 10001)
