"""Calls the admin service on any node, with retries.

Invariants: a request goes only to a node of the client's cluster; a change whose outcome is unknown is resent only if
it is idempotent.

Not here: what the calls mean (keyspaces).
"""

import random
from enum import Enum
from time import monotonic

from google.protobuf.message import Message

from ._connection.timeouts import next_timeout
from ._core import Deadline, timeout_ms
from ._execute import counted
from ._failure import Failure, Troubles
from ._generated import messages as pb
from ._retry import Step, decide
from ._scope import Scope
from .errors import Outcome

POLL_SECONDS = 0.02


class Effect(Enum):
    """Decides whether a request may be resent after an unknown outcome."""

    READ = "changes nothing"
    IDEMPOTENT = "makes a change that is safe to repeat"
    CHANGE = "makes a change that must not be repeated"


class AdminCall:
    """The requests of one call of the public API, which share a deadline and an outcome."""

    def __init__(self, scope: Scope, deadline: Deadline) -> None:
        self.outcome = Outcome.NOT_APPLIED
        self._scope = scope
        self._deadline = deadline

    async def send(self, method: str, request: Message, effect: Effect) -> bytes:
        """Returns the encoded response."""
        core, deadline, troubles = self._scope.core, self._deadline, Troubles()
        untried: list[str] = []
        attempts, timeout = 0, core.options.attempt_timeout
        while True:
            attempts += 1
            if core.closed.value:
                raise core.closed_error(self.outcome)
            untried = untried or core.addresses(self._scope.routes.known)
            address = untried.pop(0)
            began = monotonic()
            answer, is_sent = await self._attempt(address, method, request, effect, min(began + timeout, deadline.at))
            may_be_applied = is_sent and (not isinstance(answer, Failure) or answer.outcome is Outcome.UNKNOWN)
            if may_be_applied and effect is not Effect.READ:
                self.outcome = Outcome.UNKNOWN
            if not isinstance(answer, Failure):
                core.answered(address)
                return answer
            if core.closed.value:
                raise core.closed_error(self.outcome)
            timeout = next_timeout(timeout, monotonic() - began)
            troubles.note(address, answer)
            step, least, window = decide(answer, attempts, deadline.remaining(), budget=True)
            if step is Step.FAIL:
                raise answer.error(self.outcome)
            if step is Step.TOO_LATE:
                raise deadline.exceeded(f"in {counted(attempts)}: {troubles}", self.outcome)
            if may_be_applied and effect is Effect.CHANGE:
                why = f"{troubles}; list the keyspaces to see whether the change was made"
                raise Failure(why, "OUTCOME_UNKNOWN").error(self.outcome)
            await self._scope.pause(min(least + window * random.random(), deadline.remaining()))
            if not deadline.remaining():
                raise deadline.exceeded(f"in {counted(attempts)}: {troubles}", self.outcome)

    async def pause(self, why: str) -> None:
        """Waits before the next poll. Raises with `why` if no time is left for it."""
        if self._deadline.remaining() <= 2 * POLL_SECONDS:
            raise self._deadline.exceeded(why, self.outcome)
        await self._scope.pause(POLL_SECONDS)

    async def _attempt(
        self, address: str, method: str, request: Message, effect: Effect, until: float
    ) -> tuple[bytes | Failure, bool]:
        """Returns the result, and whether the request itself may have been sent."""
        scope, core = self._scope, self._scope.core
        node = core.pool.get(address)
        if failure := await core.await_token(scope.wait, until):
            return failure, False
        if not core.cluster:
            # The first fetch of routes learns the cluster id, and refuses endpoints of several clusters.
            routes = await scope.routes.refresh(scope.wait, until)
            if isinstance(routes, Failure) and (routes.silence or routes.reason == "INVALID_REQUEST"):
                return routes, False
        link = await node.link(scope.wait, until)
        if isinstance(link, Failure):
            return link, False
        # Admin requests carry no cluster id, so a request that does carry one checks the node first.
        header = pb.RequestHeader(cluster_id=core.cluster, keyspace=scope.routes.keyspace, timeout_ms=timeout_ms(until))
        probe = await link.list_routes(scope.wait, pb.ListRoutesRequest(header=header), until)
        if isinstance(probe, Failure) and (probe.silence or probe.reason == "CLUSTER_MISMATCH"):
            return node.without_strangers(probe), False
        # A change may be slow, so it gets all the time. Another node can serve a read.
        until = until if effect is Effect.READ else self._deadline.at
        return await link.unary(scope.wait, f"/kv.admin.v1.AdminService/{method}", request, until), True
