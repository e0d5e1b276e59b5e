"""Single-key writes and atomic batches."""

import json
from collections.abc import Iterable, Sequence

from .. import _arguments as arguments
from .._core import Deadline
from .._execute import Kind, Request
from .._generated import messages as pb
from .._scope import Scope
from ..data import Condition, Data, Deleted, Incremented, Operation, Written
from ..errors import OutOfBoundsError


async def put(scope: Scope, key: Data, value: Data, expiry: pb.Expiry | None, deadline: Deadline) -> int:
    encoded = arguments.key(key)
    request = Request(scope, deadline, (encoded,))
    call = request.call.put
    call.key = encoded
    call.value = arguments.value(value)
    if expiry is not None:
        call.expiry.CopyFrom(expiry)
    return (await request.execute("put", Kind.WRITE)).put.commit_timestamp


async def delete(scope: Scope, key: Data, deadline: Deadline) -> Deleted:
    encoded = arguments.key(key)
    request = Request(scope, deadline, (encoded,))
    request.call.delete.key = encoded
    answer = (await request.execute("delete", Kind.WRITE)).delete
    return Deleted(answer.deleted, answer.commit_timestamp)


async def increment(scope: Scope, key: Data, delta: int, expiry: pb.Expiry | None, deadline: Deadline) -> Incremented:
    encoded = arguments.key(key)
    amount = arguments.int64(delta, "delta")
    request = Request(scope, deadline, (encoded,))
    request.call.increment.CopyFrom(pb.IncrementRequest(key=encoded, delta=amount, expiry=expiry))
    answer = (await request.execute("increment", Kind.WRITE)).increment
    return Incremented(answer.value, answer.commit_timestamp)


async def compare_and_set(
    scope: Scope, condition: Condition, value: Data | None, expiry: pb.Expiry | None, deadline: Deadline
) -> Written:
    expected = arguments.condition(condition)
    new = None if value is None else arguments.value(value)
    request = Request(scope, deadline, (expected.key,))
    request.call.compare_and_set.CopyFrom(pb.CompareAndSetRequest(condition=expected, new_value=new, expiry=expiry))
    return _written((await request.execute("compare_and_set", Kind.WRITE)).compare_and_set, 0)


async def batch(
    scope: Scope, operations: Iterable[Operation], when: Iterable[Condition], deadline: Deadline
) -> Written:
    conditions = [arguments.condition(condition) for condition in arguments.several(when, "when")]
    changes = [arguments.operation(operation) for operation in arguments.several(operations, "operations")]
    return await write(scope, conditions, changes, deadline)


async def expire(scope: Scope, key: Data, expiry: pb.Expiry | None, deadline: Deadline) -> bool:
    encoded = arguments.key(key)
    change = pb.WriteOperation(expire=pb.ExpireOperation(key=encoded, expiry=expiry))
    return (await write(scope, [pb.Condition(key=encoded, exists=True)], [change], deadline)).applied


async def write(
    scope: Scope,
    conditions: Sequence[pb.Condition],
    operations: Sequence[pb.WriteOperation],
    deadline: Deadline,
    reserve: int = 0,
) -> Written:
    keys = []
    for condition in conditions:
        keys.append(condition.key)
        # The end of a range tells whether other shards are concerned.
        if condition.HasField("no_others_before"):
            keys.append(condition.no_others_before or b"\xff")
    keys += [change.put.key or change.delete.key or change.expire.key or change.add.key for change in operations]
    if not keys:
        raise arguments.invalid("operations", "a batch needs at least one operation")
    request = Request(scope, deadline, keys)
    call = request.call.batch_write
    call.conditions.extend(conditions)
    call.operations.extend(operations)
    call.header.reserve = reserve
    answer = (await request.execute("batch_write", Kind.WRITE)).batch_write
    if answer.HasField("bound_violation"):
        raise _out_of_bounds(answer.bound_violation, operations[answer.bound_violation.operation].add)
    return _written(answer, answer.failed_condition, tuple(answer.values))


def quoted(key: bytes) -> str:
    """A key for an error message."""
    return json.dumps(key.decode(errors="replace"), ensure_ascii=False)


def _out_of_bounds(violation: pb.BoundViolation, add: pb.AddOperation) -> OutOfBoundsError:
    is_low = add.HasField("min") and violation.current + add.delta < add.min
    bound = f"minimum is {add.min}" if is_low else f"maximum is {add.max}"
    key = quoted(violation.key)
    error = OutOfBoundsError(f"cannot add {add.delta} to key {key}: it holds {violation.current}, and the {bound}")
    error.key = violation.key
    error.operation = violation.operation
    error.current = violation.current
    return error


def _written(
    answer: pb.CompareAndSetResponse | pb.BatchWriteResponse, failed: int, values: tuple[int, ...] = ()
) -> Written:
    if answer.succeeded:
        return Written(True, answer.commit_timestamp, values=values)
    return Written(False, 0, failed, arguments.entry(answer.current) if answer.HasField("current") else None)
