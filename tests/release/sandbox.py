"""A private mount namespace in which packages can be installed without changing this machine."""

import subprocess
import unittest
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

# Changes to the system's directories go to a tmpfs. An empty /run hides this machine's systemd from maintainer scripts.
# The script then holds the namespace until its input is closed.
SETUP = """
mount -t tmpfs tmpfs "$0"
cd "$0"
for name in etc var usr bin sbin lib; do
    [ ! -L "/$name" ] || continue
    mkdir "$name" "$name.work"
    mount -t overlay -o "lowerdir=/$name,upperdir=$name,workdir=$name.work" overlay "/$name"
done
mount -t tmpfs tmpfs /run
echo ready
exec cat
"""


@contextmanager
def sandbox(directory: Path) -> Iterator[list[str]]:
    """Yields the prefix with which a command runs in the namespace. Skips the test if the user cannot create one."""
    directory.mkdir()
    command = ["unshare", "--mount", "--propagation=private", "sh", "-euc", SETUP, str(directory)]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=subprocess.STDOUT, text=True) as holder:
        assert holder.stdout
        if (line := holder.stdout.readline().strip()) != "ready":
            raise unittest.SkipTest(f"needs root with the right to mount overlays ({line})")
        yield ["nsenter", f"--target={holder.pid}", "--mount"]
