"""The program that uses the whole API of a released kv-client runs against today's nodes.

Not here: compiling it, which the build of the workspace does.
"""

import shlex
from collections.abc import Iterator

from cluster import Cluster, running
from version import Finding, Version


def check(version: Version) -> Iterator[Finding]:
    with running(version) as cluster:
        yield "the program runs", run(cluster)


def run(cluster: Cluster) -> list[str]:
    done = cluster.run(shlex.quote(str(cluster.version.program("compat-client-program"))))
    return [] if done.stdout == "OK\n" and done.returncode == 0 else done.stderr.splitlines() or [done.stdout]
