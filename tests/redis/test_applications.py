"""Unmodified third-party libraries run jobs while nodes are killed."""

import os
import shutil
import unittest

from nodes import Node
from ports import redis_cluster_port, redis_port
from support.programs import (
    BULLMQ,
    CELERY,
    DJANGO,
    IOREDIS,
    REDIS_PY,
    SIDEKIQ,
    SUPERVISED_CELERY,
    Application,
    assert_survives,
)
from support.redis_cluster import balancer, connect, outages_of, redis_cluster, reset_database, url
from tiers import long_tier

needs_npm = unittest.skipUnless(os.environ.get("NODE_PATH"), "the packages of npm are missing")
needs_sidekiq = unittest.skipUnless(shutil.which("sidekiq"), "Sidekiq is not installed")
nodes: list[Node] = []


def setUpModule() -> None:
    nodes[:] = unittest.enterModuleContext(redis_cluster())


@long_tier("third-party applications, with their own timeouts, while nodes die")
class EmptyDatabase(unittest.TestCase):
    """Each test starts with an empty database."""

    def setUp(self) -> None:
        self.server = self.enterContext(connect(nodes[0]))
        reset_database(self.server)


class WhileOtherNodesDie(EmptyDatabase):
    """Leader failures are invisible to an application: each job runs exactly once."""

    def check(self, application: Application) -> None:
        assert_survives(application, url(nodes[0]), "kept", outages_of(nodes, nodes[1:]))

    def test_celery_runs_tasks_and_chords_once(self) -> None:
        self.check(CELERY)

    def test_django_keeps_its_sessions_and_counts_each_visit_once(self) -> None:
        self.check(DJANGO)

    @needs_npm
    def test_bullmq_runs_delayed_and_retried_jobs_and_flows_once(self) -> None:
        self.check(BULLMQ)

    @needs_sidekiq
    def test_sidekiq_runs_scheduled_and_retried_jobs_once_and_counts_them(self) -> None:
        self.check(SIDEKIQ)

    def test_redis_py_takes_each_job_once_and_its_lock_has_one_holder(self) -> None:
        self.check(REDIS_PY)

    @needs_npm
    def test_ioredis_reads_each_entry_of_its_streams_once(self) -> None:
        self.check(IOREDIS)


class WhileItsOwnNodeDies(EmptyDatabase):
    """Behind a load balancer, an application continues, and loses only jobs in flight on broken connections."""

    def check(self, application: Application) -> None:
        with balancer([(node.host, redis_port()) for node in nodes]) as load_balancer:
            assert_survives(application, load_balancer.url, "cut", outages_of(nodes, nodes))
            self.assertEqual(load_balancer.used, set(load_balancer.servers))

    def test_celery_loses_no_task_that_waits_in_a_queue(self) -> None:
        self.check(SUPERVISED_CELERY)

    def test_django_loses_no_session(self) -> None:
        self.check(DJANGO)

    @needs_npm
    def test_bullmq_loses_no_job(self) -> None:
        self.check(BULLMQ)

    @needs_sidekiq
    def test_sidekiq_loses_no_scheduled_job(self) -> None:
        self.check(SIDEKIQ)

    def test_redis_py_loses_no_job(self) -> None:
        self.check(REDIS_PY)

    @needs_npm
    def test_ioredis_loses_no_entry(self) -> None:
        self.check(IOREDIS)


class ClusterClients(EmptyDatabase):
    """Cluster clients start from one node, which is killed too, and follow the leaders."""

    def check(self, application: Application) -> None:
        assert_survives(application, url(nodes[0], redis_cluster_port()), "cluster", outages_of(nodes, nodes[:2]))

    def test_the_redis_py_cluster_client_loses_no_job(self) -> None:
        self.check(REDIS_PY)

    @needs_npm
    def test_the_ioredis_cluster_client_loses_no_entry(self) -> None:
        self.check(IOREDIS)
