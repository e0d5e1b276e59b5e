"""Executes one request with retries: finds the shard, chooses a node, sends, and applies the retry policy.

Invariants: all attempts of a write carry the same client id and sequence, unless it was aborted with YIELDED; a request
ends by its deadline; if the outcome of any attempt is unknown, so is the request's, and its sequence is sent only
within the resend window.

Not here: the retry policy (retry), grouping keys by shard (requests).
"""

import random
from collections.abc import Sequence
from enum import Enum
from time import monotonic

from ._choice import Choice, choose
from ._connection.link import Link
from ._connection.pool import PATIENCE, Standing
from ._connection.timeouts import next_timeout
from ._core import Deadline, timeout_ms
from ._failure import Failure, Silence, Troubles, not_ready
from ._generated import messages as pb
from ._observation import LOGGER, Observation
from ._resend import NOT_RESENT, ResendWindow
from ._retry import Step, decide
from ._routes import Route, Routes
from ._scope import Scope
from ._session import Lane, Write
from .errors import KvError, Outcome

REACH_PAUSE = 0.05
"""Between two rounds over endpoints that are slow; their circuits say when to connect again."""
USER_CHANGED = "the write may have been applied, and is not repeated because the new token may name another user"


class KeyspaceReplacedError(KvError):
    """The name of a request's keyspace now belongs to another keyspace than the one that its scope is bound to."""

    reason = "REFUSED"


class Kind(Enum):
    """What a request does."""

    WRITE = "changes something, under a session"
    READ = "reads what only the leader knows"
    READ_ANYWHERE = "reads from any replica"


class Request:
    """Whoever makes one fills in a field of `call`, and awaits `execute` once."""

    # Most requests succeed at once, and never set these.
    route: Route | None = None
    """That of the last attempt."""
    failure: Failure | None = None
    """Of the last attempt."""
    position: bytes | None = None
    """An encoded key, which it goes by in place of its keys."""
    is_routed_by_node = False
    """Whether the header names no shard, so that the key only selects the node to ask."""
    _choice: Choice | None = None
    _link: Link | None = None
    """That of the attempt that made the outcome unknown; until then, that of the last attempt."""
    _write: Write | None = None
    _resend: ResendWindow | None = None
    """Kept between attempts only if the write may have been applied."""
    _troubles: Troubles | None = None
    _outcome = Outcome.NOT_APPLIED
    _avoid = ""

    def __init__(self, scope: Scope, deadline: Deadline, keys: Sequence[bytes]) -> None:
        """It goes to the shard of the first key. A read's other keys must lie there too."""
        self._scope = scope
        self._deadline = deadline
        self._keys = keys
        self._message = pb.PipelineRequest()
        self.call = self._message.calls.add()
        # Random, so that clients spread over the replicas.
        self._turn = random.getrandbits(16)

    async def execute(self, name: str, kind: Kind) -> pb.PipelineReply:
        """`name` is that of the field of the call, and of the reply."""
        header: pb.RequestHeader = getattr(self.call, name).header
        if self._scope.wire_name:
            header.keyspace = self._scope.wire_name
        if (identity := self._scope.identity) and identity.generation is not None:
            header.keyspace_identity.id, header.keyspace_identity.generation = identity.id, identity.generation
        hooks = self._scope.core.options.hooks
        keyspace = self._scope.routes.keyspace
        observation = Observation(hooks, name, keyspace, header) if hooks else None
        attempts, timeout = 0, self._scope.core.options.attempt_timeout
        try:
            while True:
                attempts += 1
                began = monotonic()
                answer = await self._attempt(header, kind, min(began + timeout, self._limit().at), timeout, attempts)
                if not isinstance(answer, Failure):
                    self._succeeded(answer, name, kind)
                    break
                timeout = next_timeout(timeout, monotonic() - began)
                self._note(answer, header, kind)
                await self._prepare_retry(answer, attempts)
                LOGGER.debug("retrying %s in %s after attempt %d: %s", name, keyspace, attempts, answer.message)
                if observation:
                    observation.retry(attempts, self._address(), answer.error(self._outcome))
        except BaseException as error:
            if observation:
                observation.end(attempts, self._address(), error)
            raise
        finally:
            if self._write is not None:
                self._write.finish()
        if observation:
            observation.end(attempts, self._address(), None)
        return answer

    def _limit(self) -> Deadline:
        """The request's deadline, or the end of the resend window if that is sooner."""
        return min(self._deadline, self._resend.end()) if self._resend else self._deadline

    def _address(self) -> str:
        """The node of the last attempt; empty if routing failed."""
        return self._choice.node.address if self._choice else ""

    async def _attempt(
        self, header: pb.RequestHeader, kind: Kind, until: float, timeout: float, attempt: int
    ) -> pb.PipelineReply | Failure:
        scope, core = self._scope, self._scope.core
        self._choice = None
        if core.closed.value:
            raise core.closed_error(self._outcome)
        route = self._locate(scope.routes.known) or await self._find(until)
        if isinstance(route, Failure):
            return route
        self.route = route
        choice = self._choice = choose(scope, route, kind is Kind.READ_ANYWHERE, self._avoid, self._turn)
        if choice is None:
            return not_ready(f"no replica of shard {route.shard} is known yet")
        if kind is Kind.WRITE:
            write = self._write = self._write or self._lane(route).begin()
            session = header.session
            session.client_id = write.numbers.client_id
            session.sequence = write.sequence
            session.lowest_unfinished = write.numbers.lowest
            header.seen_timestamp = core.seen
        link = await choice.node.link(scope.wait, until if choice.is_only else min(until, monotonic() + PATIENCE))
        if isinstance(link, Failure):
            return link
        if self._outcome is not Outcome.UNKNOWN:
            self._link = link
        elif self._link is not None and not self._link.has_same_user(link):
            raise Failure(USER_CHANGED, "OUTCOME_UNKNOWN").error(self._outcome)
        if self.is_routed_by_node:
            header.wrong_node = pb.WRONG_NODE_FORWARD
        else:
            header.shard_id = route.shard
            header.epoch = route.epoch
            header.wrong_node = pb.WRONG_NODE_REDIRECT if choice.replica else pb.WRONG_NODE_FORWARD
        # The machine may have been suspended while it connected. The pipeline sends no call after its limit.
        limit = self._limit().at
        until = min(until, limit)
        if kind is Kind.WRITE:
            self._resend = self._resend or ResendWindow()
        header.timeout_ms = timeout_ms(until)
        deadline = until, timeout, limit, scope.routes.leader_check(route, choice.replica, attempt)
        answer = await link.call(scope.wait, self._message, header, core.cluster, deadline)
        return choice.node.without_strangers(answer) if isinstance(answer, Failure) else answer

    def _locate(self, routes: Routes | None) -> Route | Failure | None:
        """None in a hole."""
        if routes is None:
            return None
        if (identity := self._scope.identity) and identity.precedes(routes.identity):
            why = f'keyspace "{self._scope.routes.keyspace}" was deleted and created again, or recovered'
            raise KeyspaceReplacedError(why, outcome=self._outcome)
        if self.position is not None:
            return routes.at(self.position)
        first = routes.of(self._keys[0])
        if first is not None and len(self._keys) > 1 and self.call.HasField("batch_get"):
            for other in map(routes.of, self._keys):
                if other is not first:
                    return other and Failure(f"the keys span shards {first.shard} and {other.shard}", "CROSS_SHARD")
        return first

    async def _find(self, until: float) -> Route | Failure:
        routes = await self._scope.routes.refresh(self._scope.wait, until)
        if isinstance(routes, Failure):
            return routes
        return self._locate(routes) or not_ready(
            f"keyspace {self._scope.routes.keyspace!r} has no shard for the key yet"
        )

    def _lane(self, route: Route) -> Lane:
        """Writes over several shards share one, or each shard would get to know one for each other."""
        if self.is_routed_by_node:
            return self._scope.core.lane
        routes = self._scope.routes.known
        if routes is not None and len(self._keys) > 1:
            for other in map(routes.of, self._keys):
                if other is None or other.shard != route.shard:
                    return self._scope.core.lane
        return route.lane

    def _succeeded(self, reply: pb.PipelineReply, name: str, kind: Kind) -> None:
        if not reply.HasField(name):
            outcome = Outcome.UNKNOWN if kind is Kind.WRITE else Outcome.NOT_APPLIED
            raise KvError(f"the node answered a {name} with a {reply.WhichOneof('response')}", outcome=outcome)
        told: pb.ResponseHeader = getattr(reply, name).header
        self._scope.core.budget.earn()
        self._scope.core.note_seen(told.timestamp)
        is_from_leader = kind is not Kind.READ_ANYWHERE and not self.is_routed_by_node
        if self._choice and not self._choice.replica and self.route and is_from_leader:
            self.route.leader = told.node_id or self.route.leader

    def _note(self, failure: Failure, header: pb.RequestHeader, kind: Kind) -> None:
        self.failure = failure
        # If nobody was asked it failed while it was routed: nothing of the write was sent.
        if kind is Kind.WRITE and self._choice is not None and failure.outcome is Outcome.UNKNOWN:
            self._outcome = Outcome.UNKNOWN
        self._troubles = self._troubles or Troubles()
        self._troubles.note(self._address(), failure)
        if failure.reason == "YIELDED" and self._write is not None:
            # Nothing that was sent under its number will ever be applied: it begins again under another one.
            self._write.finish()
            self._write, self._outcome = None, Outcome.NOT_APPLIED
            began = failure.metadata.get("began", "")
            header.began = int(began) if began.isdecimal() else 0
        # A batch that only has conditions is as safe to repeat as a read.
        only_checks = self.call.HasField("batch_write") and not self.call.batch_write.operations
        if self._outcome is not Outcome.UNKNOWN or only_checks:
            self._resend = None

    async def _prepare_retry(self, failure: Failure, attempts: int) -> None:
        """Raises if there is to be none."""
        scope, deadline = self._scope, self._limit()
        budget = attempts == 1 or scope.core.budget.spend()
        step, least, window = decide(failure, attempts, deadline.remaining(), budget)
        if step is Step.FAIL:
            raise failure.error(self._outcome)
        if step is not Step.TOO_LATE:
            self._learn(failure)
            goes_elsewhere = step in (Step.ELSEWHERE, Step.REFRESH)
            self._avoid = self._address() if goes_elsewhere else ""
            self._turn += 1
            await scope.pause(min(least + window * random.random(), deadline.remaining()))
            # A node that knows another keyspace than the header's says NOT_READY.
            names_identity = scope.identity is not None and scope.identity.generation is not None
            if step is Step.REFRESH or (names_identity and failure.reason == "NOT_READY"):
                # If the refresh fails, keep using the cached routes, unless the keyspace was deleted.
                routes = await scope.routes.refresh(scope.wait, scope.core.attempt_until(deadline))
                is_shard_gone = failure.reason == "SHARD_NOT_FOUND"
                if is_shard_gone and isinstance(routes, Failure) and routes.reason == "KEYSPACE_NOT_FOUND":
                    raise routes.error(self._outcome)
        deadline = self._limit()
        if step is Step.TOO_LATE or not deadline.remaining():
            why = "" if deadline is self._deadline else f"; {NOT_RESENT}"
            obstacle = self._troubles.obstacle() if self._troubles else ""
            raise deadline.exceeded(f"in {counted(attempts)}: {self._troubles}{why}", self._outcome, obstacle)

    def _learn(self, failure: Failure) -> None:
        if failure.hint is not None:
            self._scope.routes.merge(failure.hint)
        # A leader that was never reached may lead all the same.
        elif failure.silence is not None and self._choice and self._choice.node.standing() is not Standing.BEYOND:
            route = self._locate(self._scope.routes.known)
            if isinstance(route, Route) and route.leader == self._choice.replica:
                route.leader = 0


def counted(attempts: int) -> str:
    return "1 attempt" if attempts == 1 else f"{attempts} attempts"


async def known_routes(scope: Scope, deadline: Deadline) -> Routes:
    """The routes as far as they are known, to plan a request over many shards; waits until there are some."""
    attempts = 0
    while True:
        attempts += 1
        scope.check_open()
        routes = scope.routes.known or await scope.routes.refresh(scope.wait, scope.core.attempt_until(deadline))
        if not isinstance(routes, Failure):
            return routes
        step, least, window = decide(routes, attempts, deadline.remaining(), budget=True)
        if step is Step.FAIL:
            raise routes.error()
        if step is Step.TOO_LATE:
            obstacle = "" if routes.is_delay() else routes.message
            raise deadline.exceeded(f"in {counted(attempts)}: {routes.message}", obstacle=obstacle)
        await scope.pause(min(least + window * random.random(), deadline.remaining()))


async def reach(scope: Scope) -> None:
    """Any node's answer will do: a cluster that is still starting has no keyspace yet."""
    core, deadline = scope.core, scope.core.deadline()
    if failure := await core.await_token(scope.wait, deadline.at):
        scope.check_open()
        raise Failure(failure.message, "UNAUTHENTICATED").error()
    while True:
        found = await scope.routes.refresh(scope.wait, deadline.at)
        if not (
            isinstance(found, Failure) and (found.silence or found.reason in ("CLUSTER_MISMATCH", "INVALID_REQUEST"))
        ):
            return
        # What is slow may be this process, so only a refusal by all is told before the time is up.
        all_refuse = all(core.pool.get(address).refuses for address in core.options.endpoints)
        if found.silence in (None, Silence.CLOSED) or all_refuse or deadline.remaining() <= REACH_PAUSE:
            raise found.error()
        await scope.pause(REACH_PAUSE)
        scope.check_open()
