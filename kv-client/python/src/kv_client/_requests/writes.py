"""Single-key writes and atomic batches."""

from collections.abc import Iterable, Sequence

from .. import _arguments as arguments
from .._core import Deadline
from .._execute import Kind, Request
from .._generated import messages as pb
from .._scope import Scope
from ..data import Condition, Data, Delete, Deleted, Incremented, Put, Written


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
    amount = int(arguments.number(delta, "delta", -arguments.INT64_MAX - 1, arguments.INT64_MAX))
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
    scope: Scope, operations: Iterable[Put | Delete], when: Iterable[Condition], deadline: Deadline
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
    keys += [operation.put.key or operation.delete.key or operation.expire.key for operation in operations]
    if not keys:
        raise arguments.invalid("operations", "a batch needs at least one operation")
    request = Request(scope, deadline, keys)
    call = request.call.batch_write
    call.conditions.extend(conditions)
    call.operations.extend(operations)
    call.header.reserve = reserve
    answer = (await request.execute("batch_write", Kind.WRITE)).batch_write
    return _written(answer, answer.failed_condition)


def _written(answer: pb.CompareAndSetResponse | pb.BatchWriteResponse, failed: int) -> Written:
    if answer.succeeded:
        return Written(True, answer.commit_timestamp)
    return Written(False, 0, failed, arguments.entry(answer.current) if answer.HasField("current") else None)
