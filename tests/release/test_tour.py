"""The README's first commands and its tour, read from the archive's README and run with the archive's programs."""

import re
import shutil
import unittest

from new_user import NewUser, code_block
from ports import FIRST_PORT

# The README's base ports, each with its variable and its replacement in this process's block of ports.
BASE_PORTS = {
    7000: ("KV_BASE_PORT", FIRST_PORT + 10),
    7100: ("KV_BASE_HTTP_PORT", FIRST_PORT + 20),
    7200: ("KV_BASE_REDIS_PORT", FIRST_PORT + 30),
    7300: ("KV_BASE_REDIS_CLUSTER_PORT", FIRST_PORT + 40),
}
# Patterns of the output, by the start of the command. curl and redis-cli exit with 0 after an error reply.
OUTPUTS = {
    "kvctl get greeting": "^hello$",
    "kvctl scan": "hello again",
    "kvctl incr": "^1$",
    "kvctl lock": "one at a time",
    "curl": "hello again",
    "redis-cli": "^OK$",
    "kvctl -k redis0 get": "^1$",
    "kvctl doctor": "node 1",
}
# The tour runs `kvctl doctor` while a node is down.
EXIT_CODES = {"kvctl doctor": 5}


def with_own_port(port: re.Match[str]) -> str:
    node = int(port[0]) % 100
    _, base = BASE_PORTS[int(port[0]) - node]
    return str(base + node)


@unittest.skipUnless(shutil.which("curl") and shutil.which("redis-cli"), "needs curl and redis-cli")
class Tour(NewUser):
    """Only the ports and the data directory differ from a reader's."""

    def commands(self) -> list[str]:
        readme = self.directory / "README.md"
        # The first block's other lines are about the source tree.
        lines = re.findall(r"^(?:scripts/cluster|kvctl) .*", code_block(readme, "sh"), re.MULTILINE)
        lines += code_block(readme, "sh", "tour").splitlines()
        return [re.sub(r"\b7[0-3]0\d\b", with_own_port, line.split(" # ")[0].strip()) for line in lines if line]

    def test_each_command_does_what_the_readme_says(self) -> None:
        self.install("Archive")
        self.assertEqual(self.shell("command -v kvctl"), f"{self.directory}/bin/kvctl\n")
        self.env |= {variable: str(base) for variable, base in BASE_PORTS.values()}
        self.env |= {"KV_HOME": f"{self.directory}/cluster", "HOME": str(self.directory), "no_proxy": "127.0.0.1"}
        self.addCleanup(self.shell, "scripts/cluster wipe")
        unseen = dict(OUTPUTS)
        for command in self.commands():
            output = self.shell(command, EXIT_CODES.get(command, 0))
            self.env.update(re.findall(r"export (KV_ENDPOINTS)=(\S+)", output))
            self.assertTrue(self.env.get("KV_ENDPOINTS"), "kvctl would use its default ports")
            for start in list(filter(command.startswith, unseen)):
                self.assertRegex(output, unseen.pop(start), command)
        self.assertEqual(unseen, {}, "the README no longer has these commands")
