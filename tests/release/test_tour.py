"""The README's first commands and its tour, read from the archive's README and run with the archive's programs."""

import re
import shutil
import unittest
from dataclasses import dataclass

from new_user import NewUser, code_block
from ports import FIRST_PORT

# The README's base ports, each with its variable and its replacement in this process's block of ports.
BASE_PORTS = {
    7000: ("KV_BASE_PORT", FIRST_PORT + 10),
    7100: ("KV_BASE_HTTP_PORT", FIRST_PORT + 20),
    7200: ("KV_BASE_REDIS_PORT", FIRST_PORT + 30),
    7300: ("KV_BASE_REDIS_CLUSTER_PORT", FIRST_PORT + 40),
}
# Patterns for the commands whose output depends on the machine. All other output must be what the README shows.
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


def with_own_port(port: re.Match[str]) -> str:
    node = int(port[0]) % 100
    _, base = BASE_PORTS[int(port[0]) - node]
    return str(base + node)


@unittest.skipUnless(shutil.which("curl") and shutil.which("redis-cli"), "needs curl and redis-cli")
class Tour(NewUser):
    """Only the ports and the data directory differ from a reader's."""

    def steps(self) -> list[Step]:
        readme = self.directory / "README.md"
        # The first block's other line is about the source tree.
        steps = [Step(code_block(readme, "sh").split(" # ")[0].strip())]
        session = "".join(re.findall(r"^```console\n(.*?)^```", readme.read_text(), re.MULTILINE | re.DOTALL))
        session = re.sub(r"\b7[0-3]0\d\b", with_own_port, session)
        return steps + [Step(*step.split("\n", 1)) for step in re.split(r"^\$ ", session, flags=re.MULTILINE)[1:]]

    def test_each_command_does_what_the_readme_says(self) -> None:
        self.install("Archive")
        self.assertEqual(self.shell("command -v kvctl"), f"{self.directory}/bin/kvctl\n")
        self.env |= {variable: str(base) for variable, base in BASE_PORTS.values()}
        self.env |= {"KV_HOME": f"{self.directory}/cluster", "HOME": str(self.directory), "no_proxy": "127.0.0.1"}
        self.addCleanup(self.shell, "scripts/cluster wipe")
        steps = self.steps()
        self.assertLessEqual(set(VARYING_OUTPUTS), {step.command for step in steps}, "the README lacks a command")
        for step in steps:
            # The script reports on standard error, where curl has its progress meter.
            redirection = " 2>&1" if step.command.startswith("scripts/cluster") else ""
            output = self.shell(step.command + redirection, EXIT_CODES.get(step.command, 0))
            self.env.update(re.findall(r"export (KV_ENDPOINTS)=(\S+)", output))
            self.assertTrue(self.env.get("KV_ENDPOINTS"), "kvctl would use its default ports")
            if step.command in VARYING_OUTPUTS:
                self.assertRegex(output, VARYING_OUTPUTS[step.command], step.command)
            else:
                self.assertEqual(without_timestamps(output), without_timestamps(step.shown_output), step.command)
