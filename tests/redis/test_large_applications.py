"""Real libraries with large values, pipelines and scripts, through a follower and through the death of the leader."""

import os
import unittest

from doors import cluster, connect, control, create_database, in_turn, lead, url
from programs import LARGE_BULLMQ, LARGE_PYTHON, Application, lives_through
from tiers import long_tier


@long_tier("third-party applications with tens of megabytes in one command")
class LargeApplications(unittest.TestCase):
    """On one shard and on six."""

    def check(self, application: Application) -> None:
        for shards in ("1", "6"):
            with self.subTest(shards=shards), cluster() as nodes, connect(nodes[0]) as server:
                control(nodes, "keyspace", "create", "redis0", "--shards", shards)
                create_database(server)
                lead(nodes, nodes[1])
                lives_through(application, url(nodes[0]), "kept", in_turn(nodes, nodes[1:2]))

    @unittest.skipUnless(os.environ.get("NODE_PATH"), "the packages of npm are missing")
    def test_bullmq_removes_thousands_of_finished_jobs(self) -> None:
        self.check(LARGE_BULLMQ)

    def test_celery_rq_django_and_redis_py_send_large_values_and_pipelines(self) -> None:
        self.check(LARGE_PYTHON)
