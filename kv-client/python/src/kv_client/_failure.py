"""The failure of one attempt: an error from a node, or a transport failure.

Not here: the retry policy (retry), the exceptions that callers see (errors).
"""

from dataclasses import dataclass, field
from enum import Enum

from google.protobuf.message import DecodeError, Message

from . import errors
from ._generated import messages as pb
from .errors import KvError, Outcome

UNIMPLEMENTED, UNAVAILABLE = 12, 14
"""Codes of gRPC."""


class Retry(Enum):
    """Where sending a request again may help."""

    NEVER = "never"
    HERE = "here"
    NEW_SEQUENCE = "new_sequence"
    ELSEWHERE = "elsewhere"
    REFRESH = "refresh"


class Silence(Enum):
    """Why there is no answer."""

    CIRCUIT_OPEN = "circuit_open"
    UNREACHABLE = "unreachable"
    LOST = "lost"
    TIMED_OUT = "timed_out"
    CLOSED = "closed"


_REASONS = {
    Retry.HERE: "LOCKED CLOCK_AHEAD OVERLOADED",
    Retry.NEW_SEQUENCE: "YIELDED",
    Retry.ELSEWHERE: "DEADLINE_EXCEEDED NOT_LEADER NO_LEADER OUTCOME_UNKNOWN READ_ONLY NOT_READY INTERNAL",
    Retry.REFRESH: "SHARD_NOT_FOUND STALE_ROUTE",
    Retry.NEVER: """INVALID_REQUEST DEADLINE_MISSING KEYSPACE_NOT_FOUND NOT_FOUND ALREADY_EXISTS CLUSTER_MISMATCH
        CURSOR_MISMATCH CROSS_SHARD SESSION_STALE SNAPSHOT_UNAVAILABLE POSITION_COLLECTED CONFLICT REFUSED
        KEYSPACE_CLOSED UNAUTHENTICATED PERMISSION_DENIED""",
}
_RETRIES = {reason: retry for retry, reasons in _REASONS.items() for reason in reasons.split()}
_ERRORS = {
    kind.reason: kind
    for kind in (
        errors.InvalidRequestError,
        errors.DeadlineExceededError,
        errors.UnauthenticatedError,
        errors.PermissionDeniedError,
        errors.PositionCollectedError,
        errors.KeyspaceNotFoundError,
        errors.AlreadyExistsError,
    )
}


@dataclass(frozen=True)
class Failure:
    """It is returned, not raised: many callers in many threads may be given the same one."""

    message: str
    reason: str = ""
    outcome: Outcome = Outcome.NOT_APPLIED
    retry: Retry = Retry.NEVER
    silence: Silence | None = None
    code: int = 0
    retry_after: float | None = None
    hint: pb.RouteHint | None = None
    metadata: dict[str, str] = field(default_factory=dict)
    fields: tuple[str, ...] = ()
    """Those at fault."""

    def is_delay(self) -> bool:
        """Whether the attempt only ran out of time, or waited for other transactions."""
        return self.silence is Silence.TIMED_OUT or self.reason in ("DEADLINE_EXCEEDED", "LOCKED", "YIELDED")

    def error(self, outcome: Outcome = Outcome.NOT_APPLIED) -> KvError:
        """As the caller is told, with the outcome of all attempts."""
        if self.silence is not None:
            kind = errors.ClosedError if self.silence is Silence.CLOSED else errors.UnreachableError
            return kind(self.message, outcome=outcome)
        return _ERRORS.get(self.reason, KvError)(self.message, reason=self.reason, outcome=outcome)


def silent(silence: Silence, message: str, *, sent: bool = False) -> Failure:
    outcome = Outcome.UNKNOWN if sent else Outcome.NOT_APPLIED
    return Failure(message, outcome=outcome, retry=Retry.ELSEWHERE, silence=silence)


def not_ready(message: str) -> Failure:
    return Failure(message, "NOT_READY", retry=Retry.ELSEWHERE, retry_after=0.02)


def unsupported(feature: str) -> Failure:
    """The failure of a request with an option that an older node ignored."""
    return Failure(f"the node does not support {feature}: upgrade the cluster to feature level 14", "REFUSED")


INTERNAL_ROWS_UNSUPPORTED = Failure("the node cannot omit internal rows: upgrade all nodes", "REFUSED")
CLOSED = silent(Silence.CLOSED, "the client is closed")

# How releases before feature level 24 reject an add, which they decode as an empty operation.
_UNKNOWN_OPERATION = "is neither put nor delete nor expire"
_ADDS_UNSUPPORTED = "the node does not support adds: upgrade all nodes, then run `kvctl upgrade finish`"


def decode(status: pb.Failure) -> Failure:
    """What a status says. One from outside of the contract tells nothing of the outcome."""
    info = _detail(status, "google.rpc.ErrorInfo", pb.ErrorInfo)
    if info is None or info.domain != "kv.v1" or info.reason not in _RETRIES:
        retry = Retry.ELSEWHERE if status.code == UNAVAILABLE else Retry.NEVER
        message = status.message or f"gRPC status {status.code}"
        return Failure(message, outcome=Outcome.UNKNOWN, retry=retry, code=status.code)
    if info.reason == "INVALID_REQUEST" and _UNKNOWN_OPERATION in status.message:
        return Failure(_ADDS_UNSUPPORTED, "REFUSED", code=status.code)
    metadata = dict(info.metadata)
    wait = _detail(status, "google.rpc.RetryInfo", pb.RetryInfo)
    faults = _detail(status, "google.rpc.BadRequest", pb.BadRequest)
    return Failure(
        status.message,
        info.reason,
        Outcome.NOT_APPLIED if metadata.get("outcome") == "NOT_APPLIED" else Outcome.UNKNOWN,
        _RETRIES[info.reason],
        code=status.code,
        retry_after=None if wait is None else wait.retry_delay.seconds + wait.retry_delay.nanos / 1e9,
        hint=_detail(status, "kv.v1.RouteHint", pb.RouteHint),
        metadata=metadata,
        fields=() if faults is None else tuple(fault.field for fault in faults.field_violations),
    )


def _detail[M: Message](status: pb.Failure, name: str, kind: type[M]) -> M | None:
    for detail in status.details:
        if detail.type_url.rpartition("/")[2] == name:
            try:
                return kind.FromString(detail.value)
            except DecodeError:
                return None
    return None


class Troubles:
    """The last word of each node that was asked. The last attempt alone says little of the cause."""

    def __init__(self) -> None:
        self._last: dict[str, Failure] = {}

    def note(self, address: str, failure: Failure) -> None:
        """The address is empty if the failure is of no single node."""
        before = self._last.get(address)
        # A node that said why does not take it back by taking its time.
        if not (before and "cause" in before.metadata and failure.silence is Silence.TIMED_OUT):
            self._last[address] = failure

    def __str__(self) -> str:
        nodes: dict[str, list[str]] = {}
        for address, failure in self._last.items():
            nodes.setdefault(failure.message, []).append(address)
        named = ((", ".join(filter(None, addresses)), message) for message, addresses in nodes.items())
        return "; ".join(f"{addresses}: {message}" if addresses else message for addresses, message in named)

    def obstacle(self) -> str:
        """The text, unless all failures were mere delays."""
        return "" if all(failure.is_delay() for failure in self._last.values()) else str(self)

    def cause(self) -> Failure:
        """What the best informed node says, or who does not answer."""
        answers = [failure for failure in self._last.values() if failure.silence is None]
        if answers:
            return max(answers, key=lambda answer: ("cause" in answer.metadata, answer.retry is Retry.NEVER))
        return silent(Silence.UNREACHABLE, f"no node is reachable: {self}")
