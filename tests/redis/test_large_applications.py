"""Real libraries send large values, pipelines and scripts through a follower, while the leader is killed."""

import os
import shutil
import tempfile
import unittest
from collections.abc import Callable
from pathlib import Path

from nodes import Node, run, until
from support.programs import APPLICATIONS, LARGE_BULLMQ, LARGE_PYTHON, Application, assert_survives
from support.redis_cluster import (
    connect,
    control,
    create_database,
    killed,
    logged_bytes,
    redis_cluster,
    transfer_leaders,
    url,
)
from tiers import long_tier

# Raft log growth between two polls that indicates a large write.
BURST_BYTES = 512 << 10


def await_large_write(node: Node) -> None:
    samples = [logged_bytes(node)]

    def is_writing() -> None:
        samples.append(logged_bytes(node))
        assert samples[-1] - samples[-2] >= BURST_BYTES, "the application sends no large write"

    until(is_writing)


def await_removal(node: Node) -> None:
    """BullMQ's removals add too little to the log for `await_large_write`, so the application announces them."""
    with connect(node) as subscriber:
        subscriber.call("SUBSCRIBE", "removals")
        subscriber.read()


@long_tier("third-party applications with tens of megabytes in one command")
class OneShard(unittest.TestCase):
    """The leader of all shards is killed as soon as a large write is seen to begin."""

    shards = 1

    def check(self, application: Application, await_trigger: Callable[[Node], None] = await_large_write) -> None:
        with redis_cluster(databases=()) as nodes, connect(nodes[0]) as server:
            control(nodes, "keyspace", "create", "redis0", f"--shards={self.shards}")
            create_database(server)
            transfer_leaders(nodes, nodes[1])
            assert_survives(application, url(nodes[0]), "kept", [killed(nodes, nodes[1], await_trigger)])

    @unittest.skipUnless(os.environ.get("NODE_PATH"), "the packages of npm are missing")
    def test_bullmq_removes_thousands_of_finished_jobs(self) -> None:
        self.check(LARGE_BULLMQ, await_removal)

    def test_celery_rq_django_and_redis_py_send_large_values_and_pipelines(self) -> None:
        self.check(LARGE_PYTHON)

    @unittest.skipUnless(shutil.which("go"), "Go is not installed")
    def test_rueidis_caches_the_results_of_large_writes_and_transactions(self) -> None:
        program = Path(self.enterContext(tempfile.TemporaryDirectory(prefix="kv-test-"))) / "large_rueidis"
        env = {**os.environ, "GOWORK": "off"}
        run("go", "-C", APPLICATIONS / "large_rueidis", "build", "-trimpath", "-buildvcs=false", "-o", program, env=env)
        self.check(Application([str(program)], progress_jobs=4))


class SixShards(OneShard):
    """Most transactions and scripts span shards."""

    shards = 6
