"""The recorded scenarios of tests/etcd, on a restless cluster."""

import random
import time
import unittest
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

from etcd_api import Client, Message
from etcd_session import Session, play
from nodes import await_catalog
from ports import spare_port
from record_etcd import CONCURRENT_SCENARIOS, RECORDED
from restless_cluster import Churn, restless_cluster
from stores import PROGRESS_INTERVAL, Store
from tiers import choose, seed
from transcript import Transcript, load_recordings

# The gate draws this many scenarios.
SCENARIOS = choose(CONCURRENT_SCENARIOS, len(RECORDED))
# How often each change is made to each group of scenarios, and about how long that takes.
TIMES = choose(1, 4)
PACED_SECONDS = 4 * TIMES
# Each election gives a lease five more seconds (ADR 0120), so this scenario's leases end only after the changes.
AWAITS_EXPIRY = "timers"


class PacedTranscript(Transcript):
    """Spreads a scenario over the changes. It cannot be repeated instead: a recreated store has other revisions."""

    def __init__(self, churn: Churn, steps: int) -> None:
        """Takes the number of steps in the recording."""
        super().__init__()
        self.churn, self.steps = churn, steps

    def add(self, request: str, response: str, messages: Sequence[Message] = ()) -> None:
        super().add(request, response, messages)
        if len(self.exchanges) == self.steps - 1:
            self.churn.await_enough()
        elif not self.churn.has_enough():
            time.sleep(PACED_SECONDS / self.steps)


class Comparison(unittest.TestCase):
    """The gateway responds as a real etcd did, with the same results, errors, revisions and events."""

    def setUp(self) -> None:
        self.ports = {name: spare_port() for name in random.Random(seed()).sample(sorted(RECORDED), SCENARIOS)}
        self.recordings = load_recordings()
        flag = f"--etcd-progress-interval={PROGRESS_INTERVAL}"
        self.cluster = self.enterContext(restless_cluster(flag, etcd=self.ports))

    def create_store(self, name: str) -> Store:
        self.cluster.control("keyspace", "create", name, "--etcd")
        await_catalog(self.cluster.nodes)
        client = self.enterContext(closing(Client(f"{self.cluster.gateway.host}:{self.ports[name]}")))
        client.await_ready()
        # The nodes restart anyway.
        return Store([client], restart_servers=lambda: None)

    def compare(self, name: str, store: Store, churn: Churn) -> None:
        def paced(session: Session) -> None:
            session.transcript = PacedTranscript(churn, len(self.recordings[name]))
            RECORDED[name](session)

        transcript = play(paced, store)
        if first := next(transcript.differences(self.recordings[name]), None):
            self.fail(f"{name}, {first}\n{transcript.failure}")

    def test_a_node_without_a_replica_responds_as_recorded(self) -> None:
        for start in range(0, SCENARIOS, CONCURRENT_SCENARIOS):
            names = list(self.ports)[start : start + CONCURRENT_SCENARIOS]
            stores = {name: self.create_store(name) for name in names}
            with self.subTest(names), self.cluster.changing(*names, times=TIMES) as churn, ThreadPoolExecutor() as pool:
                comparisons = [pool.submit(self.compare, name, stores[name], churn) for name in names]
                if AWAITS_EXPIRY in names:
                    churn.await_enough()
                    churn.must_stop.set()
                for running in comparisons:
                    running.result()
