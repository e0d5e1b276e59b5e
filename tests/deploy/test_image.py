"""The image's settings suit the hosts that it may run on. tests/image builds the image."""

import os
import re
import shutil
import tempfile
import tomllib
import unittest
from pathlib import Path

from containers import DEPLOY, image_variables, stateful_set
from control_plane import private_network
from nodes import BINARIES, ROOT, Node, get, run, until
from tiers import long_tier

NOTICES = "THIRD-PARTY-NOTICES.txt"
# The files of each kind of build context, with stand-ins for the programs that compile the source.
CONTEXTS = {
    "source": {
        **dict.fromkeys(("Cargo.toml", "target/release/kv-node", "target/release/kvctl"), ""),
        **dict.fromkeys(("scripts/install", "tools/cargo"), "#!/bin/sh\n"),
        "scripts/lib/common.sh": "build_release() { :; }",
        "scripts/notices.py": "print('notices')",
    },
    "archive": {"bin/kv-node": "", "bin/kvctl": "", NOTICES: "notices\n"},
    "production": {"kv-node": "", "kvctl": "", NOTICES: "notices\n"},
}


def copied_files(context: dict[str, str]) -> dict[str, str]:
    """Runs the build stage's command in a context. Returns the files that the image copies, by their paths there."""
    dockerfile = (DEPLOY / "docker/Dockerfile").read_text().replace("\\\n", "")
    (command,) = re.findall(r"^RUN (if .*)", dockerfile, re.MULTILINE)
    with tempfile.TemporaryDirectory(prefix="kv-test-") as directory:
        for name, text in context.items():
            file = Path(directory, name)
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(text)
            file.chmod(0o755)
        env = {"PATH": f"{directory}/tools:{os.environ['PATH']}"}
        run("sh", "-c", f'cd "$0" && {command.replace(" /out", " out")}', directory, env=env)
        copies = re.findall(r"^COPY --from=build /(\S+) (\S+)", dockerfile, re.MULTILINE)
        return {to + file.name: file.read_text() for source, to in copies for file in Path(directory, source).iterdir()}


class Image(unittest.TestCase):
    """The Dockerfile's settings, applied to local processes."""

    def test_the_files_need_neither_buildkit_nor_a_new_compose_nor_a_high_limit_on_open_files(self) -> None:
        self.assertNotRegex((DEPLOY / "docker/Dockerfile").read_text(), r"--mount|--chmod|--link|<<|# syntax")
        self.assertNotRegex((DEPLOY / "docker/compose.yaml").read_text(), r"(?m)^name:|ulimits")

    def test_the_version_label_is_that_of_the_source(self) -> None:
        version = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"]
        self.assertIn(f"\nARG KV_VERSION={version}\n", (DEPLOY / "docker/Dockerfile").read_text())

    def test_every_build_context_gives_the_image_its_programs_licence_and_notices(self) -> None:
        expected = {"/usr/local/bin/kv-node": "", "/usr/local/bin/kvctl": ""}
        expected |= {"/usr/share/doc/kv/LICENSE": "licence", f"/usr/share/doc/kv/{NOTICES}": "notices\n"}
        for kind, context in CONTEXTS.items():
            with self.subTest(kind):
                self.assertEqual(copied_files(context | {"LICENSE": "licence"}), expected)

    def test_every_build_for_arm64_allows_pages_of_64_kib(self) -> None:
        variables = tomllib.loads((ROOT / ".cargo/config.toml").read_text())["env"]
        self.assertEqual(1 << int(variables["AARCH64_UNKNOWN_LINUX_GNU_JEMALLOC_SYS_WITH_LG_PAGE"]), 64 << 10)

    def test_a_pod_serves_for_a_while_before_sigterm_and_still_has_time_to_stop(self) -> None:
        spec = stateful_set()["template"]["spec"]
        program, delay = spec["containers"][0]["lifecycle"]["preStop"]["exec"]["command"]
        defaults = tomllib.loads(run(BINARIES / "kv-node", "config", "--data-dir=/unused", env={}))
        spare_seconds = spec["terminationGracePeriodSeconds"] - int(defaults["shutdown_timeout"].removesuffix("s"))
        self.assertEqual(program, "sleep")
        self.assertIn(int(delay), range(1, spare_seconds))

    @long_tier("needs a network namespace")
    @unittest.skipUnless(os.geteuid() == 0 and shutil.which("ip"), "needs root and ip for a network namespace")
    def test_the_image_serves_each_address_family_that_the_host_has(self) -> None:
        for option, hosts in {"bindv6only": ["127.0.0.1", "[::1]"], "conf/all/disable_ipv6": ["127.0.0.1"]}.items():
            with self.subTest(option), private_network(), tempfile.TemporaryDirectory(prefix="kv-test-") as name:
                Path("/proc/sys/net/ipv6", option).write_text("1")
                self.check_serves(Path(name), hosts)

    def check_serves(self, directory: Path, hosts: list[str]) -> None:
        run(BINARIES / "kvctl", "cluster-secret", "--out", directory / "secret")
        env = image_variables() | {"KV_DATA_DIR": f"{directory}/data", "KV_CLUSTER_SECRET_FILE": f"{directory}/secret"}
        flags = ["--bootstrap", "--advertise=localhost:7001"]
        node = Node("node", directory, flags, env, ["http://127.0.0.1:7101/readyz"], 30)
        node.start()
        try:
            node.await_probes()
            for host in hosts:
                # Only a caller on a loopback address needs no key.
                self.assertIn("kv_ready", get(f"http://{host}:7101/metrics"))
                kvctl = (BINARIES / "kvctl", f"--endpoints={host}:7001")
                run(*kvctl, "put", "greeting", "hello", env=env)
            # The node also reaches its own port.
            until(lambda: self.assertIn('"answers":true', run(*kvctl, "-o", "json", "node", "list", env=env)))
        finally:
            node.kill()
