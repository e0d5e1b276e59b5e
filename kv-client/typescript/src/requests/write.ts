// The requests that need a session for exactly-once retries: single-key writes, batches and snapshots.

import { NO_BYTES, toEntry } from "../arguments.js";
import type { BatchResult, CompareAndSetResult, Deleted, Incremented } from "../data.js";
import { invalid, OutOfBoundsError } from "../errors.js";
import { execute } from "../execute.js";
import type * as pb from "../generated/kv/v1/kv.js";
import { withJson } from "../json.js";
import { BATCH_BYTES_MAX, BATCH_OPERATIONS_MAX, MESSAGE_BYTES_MAX } from "../limits.js";
import type { Scope } from "../scope.js";
import type { Deadline } from "../waiting.js";

/** Tags, lengths, a version or an expiry around one condition or operation, generously. */
const ITEM_OVERHEAD_BYTES = 32;

/** Room in a message for the header of a request. */
const HEADER_BYTES = 64 << 10;

const LAST_KEY = Buffer.from([0xff]);

export interface Writes {
    readonly conditions: pb.Condition[];
    readonly operations: pb.WriteOperation[];
    /** The number of the transaction for which the keys were held. */
    readonly reserve?: bigint;
}

export async function put(scope: Scope, { key, value, expiry }: pb.PutOperation, deadline: Deadline): Promise<bigint> {
    const { response } = await execute(scope, "put", {
        kind: "write",
        target: key,
        bytes: key.length + value.length,
        deadline,
        message: (header) => ({ $case: "put", value: { header, key, value, expiry } }),
    });
    return response.commitTimestamp;
}

export async function remove(scope: Scope, key: Buffer, deadline: Deadline): Promise<Deleted> {
    const { response } = await execute(scope, "delete", {
        kind: "write",
        target: key,
        bytes: key.length,
        deadline,
        message: (header) => ({ $case: "delete", value: { header, key } }),
    });
    return withJson({ version: response.commitTimestamp, deleted: response.deleted });
}

export async function increment(
    scope: Scope,
    change: Omit<pb.IncrementRequest, "header">,
    deadline: Deadline,
): Promise<Incremented> {
    const { response } = await execute(scope, "increment", {
        kind: "write",
        target: change.key,
        bytes: change.key.length,
        deadline,
        message: (header) => ({ $case: "increment", value: { header, ...change } }),
    });
    return withJson({ value: response.value, version: response.commitTimestamp });
}

export async function compareAndSet(
    scope: Scope,
    change: { condition: pb.Condition; newValue: Buffer | undefined; expiry: pb.Expiry | undefined },
    deadline: Deadline,
): Promise<CompareAndSetResult> {
    const { response } = await execute(scope, "compareAndSet", {
        kind: "write",
        target: change.condition.key,
        bytes: conditionBytes(change.condition) + (change.newValue?.length ?? 0),
        deadline,
        message: (header) => ({ $case: "compareAndSet", value: { header, ...change } }),
    });
    return response.succeeded
        ? withJson({ applied: true, version: response.commitTimestamp })
        : { applied: false, current: response.current && toEntry(response.current) };
}

/** An `OutOfBoundsError` counts the operations from `firstNumbered` on. */
export async function batch(scope: Scope, writes: Writes, deadline: Deadline, firstNumbered = 0): Promise<BatchResult> {
    const { conditions, operations, reserve = 0n } = writes;
    const keys = [
        ...conditions.flatMap(keysOf),
        ...operations.map(({ operation }) => operation?.value.key ?? NO_BYTES),
    ];
    const [target] = keys;
    if (!target) {
        throw invalid("operations", "a batch needs at least one operation");
    }
    const { response, attempts } = await execute(scope, "batchWrite", {
        kind: "write",
        target,
        others: keys,
        changesNothing: operations.length === 0,
        bytes: checkSize(writes),
        deadline,
        message: (header) => ({
            $case: "batchWrite",
            value: { header: { ...header, reserve }, conditions, operations },
        }),
    });
    const { succeeded, commitTimestamp, deleted, failedCondition, current, values, boundViolation } = response;
    if (boundViolation) {
        const operation = boundViolation.operation - firstNumbered;
        throw outOfBounds({ ...boundViolation, operation }, operations.slice(firstNumbered), attempts);
    }
    return succeeded
        ? withJson({ applied: true, version: commitTimestamp, deleted, ...(values.length > 0 && { values }) })
        : { applied: false, failedCondition, current: current && toEntry(current) };
}

function outOfBounds(
    violation: pb.BoundViolation,
    operations: pb.WriteOperation[],
    attempts: number,
): OutOfBoundsError {
    const { key, current } = violation;
    const operation = operations[violation.operation]?.operation;
    const { delta = 0n, min, max } = operation?.$case === "add" ? operation.value : {};
    const bound = min !== undefined && current + delta < min ? `minimum is ${min}` : `maximum is ${max}`;
    const message = `cannot add ${delta} to key ${JSON.stringify(key.toString())}: it holds ${current}, and the ${bound}`;
    return withJson(new OutOfBoundsError(message, violation, attempts));
}

/** Changes when a key ceases to exist; whether there is such a key. */
export async function expire(
    scope: Scope,
    key: Buffer,
    expiry: pb.Expiry | undefined,
    deadline: Deadline,
): Promise<boolean> {
    const conditions: pb.Condition[] = [{ key, expected: { $case: "exists", value: true } }];
    const operations: pb.WriteOperation[] = [{ operation: { $case: "expire", value: { key, expiry } } }];
    return (await batch(scope, { conditions, operations }, deadline)).applied;
}

export async function takeSnapshot(scope: Scope, keepMs: number, deadline: Deadline, pinId = 0n): Promise<bigint> {
    const pin = { id: pinId, purpose: "", user: 0n, userName: "" };
    const { response } = await execute(scope, "takeSnapshot", {
        kind: "write",
        // Any node can lead it.
        target: NO_BYTES,
        bytes: 0,
        deadline,
        message: (header) => ({ $case: "takeSnapshot", value: { header, keepMs: BigInt(keepMs), since: 0n, pin } }),
    });
    return response.snapshotTimestamp;
}

export async function releaseSnapshot(scope: Scope, pinId: bigint, deadline: Deadline): Promise<void> {
    await execute(scope, "releaseSnapshot", {
        kind: "write",
        target: NO_BYTES,
        bytes: 0,
        deadline,
        message: (header) => ({
            $case: "releaseSnapshot",
            value: { header, pinId, all: false, user: 0n, kept: undefined },
        }),
    });
}

/** Of a range also about its last key, which tells whether other shards are concerned. */
function keysOf({ key, expected }: pb.Condition): Buffer[] {
    if (expected?.$case !== "noOthersBefore") {
        return [key];
    }
    return [key, expected.value.length > 0 ? expected.value : LAST_KEY];
}

function conditionBytes({ key, expected }: pb.Condition): number {
    return key.length + (expected?.value instanceof Buffer ? expected.value.length : 0);
}

function operationBytes({ operation }: pb.WriteOperation): number {
    return (operation?.value.key.length ?? 0) + (operation?.$case === "put" ? operation.value.value.length : 0);
}

/** A message over the limit would end the stream, and with it everyone's calls. */
function checkSize({ conditions, operations }: Writes): number {
    for (const [field, { length }] of Object.entries({ conditions, operations })) {
        if (length > BATCH_OPERATIONS_MAX) {
            throw invalid(field, `there are ${length}, at most ${BATCH_OPERATIONS_MAX} are allowed`);
        }
    }
    const written = operations.reduce((sum, operation) => sum + operationBytes(operation), 0);
    if (written > BATCH_BYTES_MAX) {
        throw invalid("operations", `hold ${written} bytes, at most ${BATCH_BYTES_MAX} are allowed`);
    }
    const expected = conditions.reduce((sum, condition) => sum + conditionBytes(condition), 0);
    const bytes = written + expected + (conditions.length + operations.length) * ITEM_OVERHEAD_BYTES;
    if (bytes + HEADER_BYTES > MESSAGE_BYTES_MAX) {
        throw invalid("conditions", `hold ${expected} bytes, and the whole request at most ${MESSAGE_BYTES_MAX}`);
    }
    return bytes;
}
