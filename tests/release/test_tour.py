"""Each way to install kv, with the manual's commands, is followed by the README's tour."""

import os
import re
import shlex
import shutil
import subprocess
import sys
import unittest
from dataclasses import dataclass
from pathlib import Path

from new_user import VERSION, NewUser, code_block, code_blocks, package
from nodes import ROOT
from ports import base_port_variables, base_ports
from sandbox import sandbox

README = ROOT / "README.md"
DEPLOYMENT = ROOT / "docs/deployment.md"
TEMPORARY_TARGET = '"$(mktemp -d)"'
# Patterns for the commands whose output depends on the machine. All other output must equal the README's.
VARYING_OUTPUTS = {
    "scripts/cluster up": "The cluster is up",
    "kvctl shard list": r"default +slots 0-16383 +[123] ",
    "kvctl doctor": "node 2 .* does not answer",
}
# The tour runs `kvctl doctor` while a node is down.
EXIT_CODES = {"kvctl doctor": 5}


@dataclass(frozen=True)
class Step:
    """A command of the README, and the output that follows it there."""

    command: str
    shown_output: str = ""


def without_timestamps(output: str) -> str:
    return re.sub(r"\d{13,}", "TIMESTAMP", output).strip()


def with_own_ports(text: str) -> str:
    def own_port(port: re.Match[str]) -> str:
        node = int(port[0]) % 100
        _, base = base_ports()[int(port[0]) - node]
        return str(base + node)

    return re.sub(r"\b7[0-3]0\d\b", own_port, text)


def steps() -> list[Step]:
    # The first block's other lines are about the source tree.
    first = Step(code_block(README, "sh").split(" # ")[0].strip())
    session = with_own_ports("".join(re.findall(r"^```console\n(.*?)^```", README.read_text(), re.M | re.DOTALL)))
    return [first] + [Step(*step.split("\n", 1)) for step in re.split(r"^\$ ", session, flags=re.MULTILINE)[1:]]


def traces_on_this_machine() -> str:
    """The state that installing the Debian package outside the sandbox would change."""
    commands = "dpkg-query --status kv; getent passwd kv; ls -ld /usr/bin/kv-node /etc/kv /var/lib/kv"
    return subprocess.run(["sh", "-c", commands], capture_output=True, text=True, check=False).stdout


@unittest.skipUnless(shutil.which("curl") and shutil.which("redis-cli"), "needs curl and redis-cli")
class Tour(NewUser):
    """Only the ports, the home directory and cargo's build directory differ from a reader's."""

    def setUp(self) -> None:
        super().setUp()
        self.home = self.directory

    def test_archive(self) -> None:
        self.follow(code_block(DEPLOYMENT, "sh", "Archive"))
        self.take_tour(self.directory / "bin")

    def test_debian_package(self) -> None:
        before = traces_on_this_machine()
        self.sandbox = self.enterContext(sandbox(self.home / "sandbox"))
        self.write("apt.conf", 'APT::Get::Assume-Yes "true"; APT::Install-Recommends "false";\n')
        self.env |= {"APT_CONFIG": f"{self.home}/apt.conf", "PATH": f"/usr/bin:{self.env['PATH']}"}
        # The maintainer scripts call systemctl only if systemd runs. This stand-in records their calls.
        self.write("systemctl", f'#!/bin/sh\necho "$*" >>"{self.home}/calls"\n')
        self.shell("install systemctl /usr/bin && mkdir -p /run/systemd/system")

        self.follow(code_block(DEPLOYMENT, "sh", "Debian package"))
        self.assertEqual(self.shell("dpkg-query --show --showformat='${Status}' kv"), "install ok installed")
        self.assertRegex(self.shell("getent passwd kv"), ":/var/lib/kv:/usr/sbin/nologin$")
        as_kv = "setpriv --reuid=kv --regid=kv --clear-groups"
        self.assertIn("/var/lib/kv/node", self.shell(f"{as_kv} kv-node --config /etc/kv/kv.toml config"))
        self.assertIn("scripts/cluster up", self.shell(f"{as_kv} scripts/cluster help"))
        self.take_tour(Path("/usr/bin"))

        self.directory = self.home
        self.shell("install -D -o kv /dev/null /var/lib/kv/node/data && echo '# edited' >>/etc/kv/kv.toml")
        self.shell('apt-get install --reinstall "$RELEASE"/kv_*.deb && apt-get remove kv')
        self.shell("! ls /usr/bin/kv-node && ! ls /usr/share/kv && grep '# edited' /etc/kv/kv.toml")
        self.shell("apt-get purge kv && ! ls /etc/kv && ! dpkg-query --status kv")
        self.assertEqual(self.shell("stat --format=%U /var/lib/kv/node/data"), "kv\n")
        calls = (self.home / "calls").read_text().splitlines()
        self.assertEqual(calls, ["daemon-reload", "daemon-reload", "disable --now kv-node.service"])
        self.assertEqual(traces_on_this_machine(), before)

    def test_cargo_install(self) -> None:
        programs = self.home / "cargo/bin"
        self.env |= {"CARGO_INSTALL_ROOT": str(programs.parent), "PATH": f"{programs}:{self.env['PATH']}"}
        install, rest = code_block(DEPLOYMENT, "sh", "With cargo").split("\n", 1)
        self.assertIn(f"{install}\n", code_blocks(README, "sh"), "the README shows another command")
        self.assertIn(TEMPORARY_TARGET, install)
        # scripts/release names an earlier commit with the same crates, if cargo has compiled that one.
        self.env["REPOSITORY"] = os.environ.get("KV_CARGO_REPOSITORY", ROOT.as_uri())
        # With a lasting directory, later runs compile only the crates that have changed.
        self.shell(install.replace(TEMPORARY_TARGET, shlex.quote(str(ROOT / "target/cargo-install"))))
        self.assertCountEqual([file.name for file in programs.iterdir()], ["kv-node", "kvctl"])
        commit = self.shell('git ls-remote "$REPOSITORY" HEAD')[:10]
        for program in ("kv-node", "kvctl"):
            self.assertIn(f"+{commit}", self.shell(f"{program} --version"), "cargo has installed an earlier build")
        self.env["REPOSITORY"] = ROOT.as_uri()
        self.follow(rest)
        self.take_tour(programs)

    def take_tour(self, programs: Path) -> None:
        self.assertEqual(self.shell("command -v kvctl"), f"{programs}/kvctl\n")
        self.assertEqual(self.shell("kvctl --version").strip().split("+")[0], f"kvctl {VERSION}")
        self.env |= base_port_variables()
        self.env |= {"KV_HOME": f"{self.home}/cluster", "HOME": str(self.home), "no_proxy": "127.0.0.1"}
        try:
            self.run_steps()
            node = (self.home / "cluster/node1/pid").read_text().strip()
            self.assertEqual(self.shell(f"readlink /proc/{node}/exe"), f"{programs.resolve()}/kv-node\n")
            self.run_python_program()
            self.assertIn("<html", self.shell(with_own_ports("curl --fail --location http://127.0.0.1:7102")))
            self.shell("scripts/cluster down")
        finally:
            self.shell("scripts/cluster wipe")
        self.assertFalse((self.home / "cluster").exists())

    def run_steps(self) -> None:
        self.assertLessEqual(set(VARYING_OUTPUTS), {step.command for step in steps()}, "the README lacks a command")
        for step in steps():
            # The script reports on standard error, where curl has its progress meter.
            redirection = " 2>&1" if step.command.startswith("scripts/cluster") else ""
            output = self.shell(step.command + redirection, EXIT_CODES.get(step.command, 0))
            self.env.update(re.findall(r"export (KV_ENDPOINTS)=(\S+)", output))
            self.assertTrue(self.env.get("KV_ENDPOINTS"), "kvctl would use its default ports")
            if step.command in VARYING_OUTPUTS:
                self.assertRegex(output, VARYING_OUTPUTS[step.command], step.command)
            else:
                self.assertEqual(without_timestamps(output), without_timestamps(step.shown_output), step.command)

    def run_python_program(self) -> None:
        """Imports the client from the wheel, whose installation test_client_packages checks."""
        program = self.home / "pay.py"
        program.write_text(with_own_ports(code_block(README, "python")))
        self.assertEqual(self.shell(f"PYTHONPATH='{package('*.whl')}' '{sys.executable}' '{program}'"), "ann has 90\n")
