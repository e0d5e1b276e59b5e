"""The man pages that the programs write. test_startup.py renders those of the Debian package."""

import re
import tempfile
import unittest
from pathlib import Path

from nodes import BINARIES, run


class ManPages(unittest.TestCase):
    """The pages' roff source."""

    def test_a_synopsis_shows_each_option_with_its_value(self) -> None:
        directory = Path(self.enterContext(tempfile.TemporaryDirectory(prefix="kv-test-")))
        for program in ("kv-node", "kvctl"):
            run(BINARIES / program, "man", directory)
        for command, expected in (
            ("kv-node", r"^kv-node \[OPTIONS\]\n"),
            ("kv-node unsafe-recover-shard", r"^kv-node unsafe-recover-shard \[OPTIONS\] .*--shard <NUMBER>"),
            ("kvctl node set", r"^kvctl node set \[OPTIONS\] .*--zone <\w+>"),
            ("kvctl get", r"^kvctl get \[OPTIONS\] <KEY>\n\.br\nkvctl get \[OPTIONS\] --prefix <PREFIX>\n"),
        ):
            with self.subTest(command):
                page = (directory / f"{command.replace(' ', '-')}.1").read_text()
                synopsis = page.split(".SH SYNOPSIS\n")[1].split(".SH ")[0]
                self.assertRegex(re.sub(r"\\f[BIR]|\\", "", synopsis), expected)
