"""Caches the routing table of one keyspace, which is fetched on demand and corrected by route hints.

Invariant: concurrent callers share one fetch. It runs in the background, so cancelling one caller does not affect the
others.

Not here: the table itself (routes), when to refresh it (retry).
"""

import asyncio
import random
import threading
from time import monotonic

from ._background import Job
from ._connection.pipeline import LeaderCheck
from ._connection.timeouts import next_setup_timeout
from ._core import Core, timeout_ms
from ._failure import CLOSED, Failure, Silence, Troubles, silent
from ._generated import messages as pb
from ._routes import Route, Routes
from ._waiting import ASYNCIO, Wait

NODE_SECONDS = 1.0
"""For one node to list routes before the next is asked. It grows after a slow, failed fetch."""
NODE_TIMEOUTS_PER_FETCH = 2
"""For one fetch over all nodes, beside the time to connect; callers with a later deadline begin another."""
GRACE = 0.2
"""Once one endpoint has answered, the others get so long to say that they are of the same cluster."""
LOOKUP_INTERVAL = 0.04
"""The pause between two lookups of the successors of a silent leader."""
CHECKED_ATTEMPTS_MAX = 2
"""Later attempts never leave a silent leader early, so that a replica with a wrong view cannot starve a request."""


class RouteCache:
    """See the module."""

    def __init__(self, core: Core, keyspace: str) -> None:
        self.keyspace = keyspace
        self.known: Routes | None = None
        self._core = core
        self._lock = threading.Lock()
        self._fetching: Job[Routes | Failure] | None = None
        self._node_timeout = NODE_SECONDS
        self._lookup: Job[None] | None = None

    async def refresh(self, wait: Wait, until: float) -> Routes | Failure:
        """Fetches again, or joins a fetch that is under way."""
        if failure := await self._core.await_token(wait, until):
            return failure
        with self._lock:
            if self._fetching is None or self._fetching.future.done():
                self._fetching = self._core.background.spawn(self._fetch())
            job = self._fetching
        await wait(until, job.ended)
        if self._core.closed.value:
            return CLOSED
        if job.future.done():
            return await job.result(wait)
        troubles = Troubles()
        for address in self._core.options.endpoints:
            troubles.note(address, silent(Silence.TIMED_OUT, self._core.pool.get(address).trouble))
        return troubles.cause()

    def merge(self, hint: pb.RouteHint) -> None:
        with self._lock:
            for told in (hint.shard, *hint.current):
                if self.known is not None and told.shard_id:
                    self.known = self.known.merged(told)

    def leader_check(self, route: Route, asked: int, attempt: int) -> LeaderCheck | None:
        """The check that ends an attempt early if `asked` is the shard's leader, falls silent and is replaced."""
        if attempt > CHECKED_ATTEMPTS_MAX or not asked or route.leader != asked:
            return None
        return lambda: self._has_successor(route.range.start, asked)

    def _has_successor(self, position: bytes, leader: int) -> bool:
        """Whether the shard is known to have another leader. If not, asks another replica in the background."""
        route = self.known.at(position) if self.known else None
        if route is None:
            return False
        if route.leader not in (0, leader):
            return True
        others = [replica.address for replica in route.replicas if replica.node != leader]
        if others and (self._lookup is None or self._lookup.future.done()):
            self._lookup = self._core.background.spawn(self._look_up(random.choice(others), leader))
        return False

    async def _look_up(self, address: str, leader: int) -> None:
        """Asks a node for the successors of a silent leader. Its view of other leaders may be older than ours."""
        answer = await self._ask(address, monotonic() + NODE_SECONDS)
        if self.known and not isinstance(answer, Failure):
            for listed in answer.shards:
                route = self.known.at(listed.start)
                is_successor = listed.leader_node_id not in (0, leader)
                if is_successor and route and route.shard == listed.shard_id and route.leader in (0, leader):
                    route.leader = listed.leader_node_id
        await asyncio.sleep(LOOKUP_INTERVAL)

    async def _fetch(self) -> Routes | Failure:
        began, timeout = monotonic(), self._node_timeout
        found = await self._ask_nodes(began + self._core.options.connect_timeout + NODE_TIMEOUTS_PER_FETCH * timeout)
        self._node_timeout = (
            next_setup_timeout(timeout, monotonic() - began) if isinstance(found, Failure) else NODE_SECONDS
        )
        return found

    async def _ask_nodes(self, until: float) -> Routes | Failure:
        core = self._core
        if not core.cluster and len(core.options.endpoints) > 1 and (failure := await self._meet(until)):
            return failure
        troubles, addresses, strangers = Troubles(), core.addresses(self.known), []
        for address in addresses:
            is_last = address == addresses[-1]
            answer = await self._ask(address, until if is_last else min(until, monotonic() + self._node_timeout))
            if not isinstance(answer, Failure):
                if (mismatch := core.check_cluster(answer.cluster_id)) is None:
                    core.answered(address)
                    return self._keep(answer)
                answer = mismatch
            if answer.reason == "CLUSTER_MISMATCH":
                strangers.append(answer)
            troubles.note(address, core.pool.get(address).without_strangers(answer))
            if monotonic() >= until:
                break
        # If all say so, this client was told the wrong cluster.
        return strangers[0] if len(strangers) == len(addresses) else troubles.cause()

    def _keep(self, answer: pb.ListRoutesResponse) -> Routes | Failure:
        with self._lock:
            routes = Routes.listed(answer, self.known)
            self.known = routes or self.known
        return routes or Failure(f"the routes of keyspace {self.keyspace!r} are damaged")

    async def _ask(self, address: str, until: float) -> pb.ListRoutesResponse | Failure:
        link = await self._core.pool.get(address).link(ASYNCIO, until)
        if isinstance(link, Failure):
            return link
        header = pb.RequestHeader(cluster_id=self._core.cluster, keyspace=self.keyspace, timeout_ms=timeout_ms(until))
        answer = await link.list_routes(ASYNCIO, pb.ListRoutesRequest(header=header), until)
        return answer if isinstance(answer, Failure) else pb.ListRoutesResponse.FromString(answer)

    async def _meet(self, until: float) -> Failure | None:
        """Learns the cluster. Endpoints of two clusters are refused: the first answer would decide where writes go."""
        core, troubles = self._core, Troubles()
        asked = {address: asyncio.create_task(self._ask(address, until)) for address in core.options.endpoints}
        pending = set(asked.values())
        try:
            while pending:
                done, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
                if pending and any(getattr(task.result(), "silence", None) is None for task in done):
                    await asyncio.wait(pending, timeout=GRACE)
                    break
        finally:
            answers = {address: task.result() for address, task in asked.items() if not task.cancel()}
        clusters: dict[str, str] = {}
        for address, answer in answers.items():
            if isinstance(answer, Failure):
                troubles.note(address, answer)
            else:
                clusters.setdefault(answer.cluster_id, address)
        if len(clusters) > 1:
            which = " and ".join(f"{address} belongs to cluster {cluster}" for cluster, address in clusters.items())
            why = f"invalid request: endpoints: {which}: remove one of them, or set the cluster id"
            return Failure(why, "INVALID_REQUEST")
        for cluster, address in clusters.items():
            core.answered(address)
            return core.check_cluster(cluster)
        return troubles.cause()
