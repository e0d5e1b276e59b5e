"""Range deletion: a series of steps, each an exactly-once write that any node coordinates.

Invariant: once a step has deleted keys, a failure reports their number and the outcome UNKNOWN.
"""

from .. import _arguments as arguments
from .._execute import Kind, Request
from .._generated import messages as pb
from .._scope import Scope
from ..data import Data, RangeDeleted, Seconds
from ..errors import KvError, Outcome, PartialDeleteError


async def delete_range(
    scope: Scope, bounds: tuple[Data, Data, Data] | None, dry_run: bool, timeout: Seconds | None
) -> RangeDeleted:
    """The bounds are prefix, start and end, or None for all keys."""
    step = _first_step(bounds)
    step.dry_run = bool(dry_run)
    deleted = version = 0
    while True:
        request = Request(scope, scope.core.deadline(timeout), (step.prefix or step.start,))
        request.is_routed_by_node = True
        request.call.delete_range.CopyFrom(step)
        try:
            answer = (await request.execute("delete_range", Kind.READ if dry_run else Kind.WRITE)).delete_range
        except KvError as error:
            if dry_run or not deleted:
                raise
            why = f"the range deletion stopped after {deleted} keys; repeat it to delete the rest: {error.args[0]}"
            partial = PartialDeleteError(why, reason=error.reason, outcome=Outcome.UNKNOWN)
            partial.deleted = deleted
            raise partial from error
        deleted += answer.deleted
        version = answer.commit_timestamp or version
        if not answer.cursor:
            return RangeDeleted(deleted, answer.atomic, version)
        step.cursor = answer.cursor


def _first_step(bounds: tuple[Data, Data, Data] | None) -> pb.DeleteRangeRequest:
    if bounds is None:
        return pb.DeleteRangeRequest(all=True)
    keys = arguments.bounds(*bounds)
    if not any(keys):
        raise arguments.invalid("range", "has no prefix, start or end: call delete_all() to delete every key")
    if keys.is_empty():
        raise arguments.invalid("end", "must come after start")
    if bounds[0]:
        return pb.DeleteRangeRequest(prefix=keys.start)
    return pb.DeleteRangeRequest(start=keys.start, end=keys.end)
