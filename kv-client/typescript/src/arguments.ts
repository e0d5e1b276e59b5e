// Validates arguments and converts them to protobuf messages. Types are checked at runtime, for JavaScript callers.
//
// Invariants: validated arguments can always be encoded, so one call cannot break the shared stream; bytes are copied,
// so all attempts send the same data even if the caller modifies its buffer.

import { isUint8Array } from "node:util/types";
import type {
    Add,
    Bounds,
    Condition,
    Data,
    Entry,
    JsonBatch,
    JsonCondition,
    Lifetime,
    Operation,
    Read,
} from "./data.js";
import { invalid } from "./errors.js";
import { FIELDS } from "./fields.js";
import * as pb from "./generated/kv/v1/kv.js";
import { withJson } from "./json.js";
import { type KeyRange, prefixEnd, toBinary } from "./keys.js";
import { ETCD_VALUE_BYTES_MAX, KEY_BYTES_MAX, TIMEOUT_MS_MAX, VALUE_BYTES_MAX } from "./limits.js";

export const NO_BYTES: Buffer = Buffer.alloc(0);

export const LINEARIZABLE: pb.ReadOptions = {
    consistency: pb.Consistency.CONSISTENCY_LINEARIZABLE,
    maxStalenessMs: 0n,
    snapshotTimestamp: 0n,
    tracksAbsence: false,
};

/** Never the value itself, which may be private. */
function kindOf(given: unknown): string {
    return given === null || given === undefined ? String(given) : `of type ${typeof given}`;
}

export function toBytes(field: string, data: Data, most: number): Buffer {
    if (typeof data !== "string" && !isUint8Array(data)) {
        throw invalid(field, `must be a string or a Uint8Array, is ${kindOf(data)}`);
    }
    const bytes = Buffer.from(data);
    if (bytes.length > most) {
        throw invalid(field, `holds ${bytes.length} bytes, at most ${most} are allowed`);
    }
    return bytes;
}

export function toKey(key: Data, field = "key"): Buffer {
    const bytes = toBytes(field, key, KEY_BYTES_MAX);
    if (bytes.length === 0) {
        throw invalid(field, "is empty");
    }
    return bytes;
}

/** Checks the limit of an etcd keyspace. The node checks the lower limit of other keyspaces. */
export function toValue(value: Data, field = "value"): Buffer {
    const bytes = toBytes(field, value, Number.POSITIVE_INFINITY);
    if (bytes.length > ETCD_VALUE_BYTES_MAX) {
        const limits = `at most ${VALUE_BYTES_MAX} are allowed, or ${ETCD_VALUE_BYTES_MAX} in an etcd keyspace`;
        throw invalid(field, `holds ${bytes.length} bytes, ${limits}`);
    }
    return bytes;
}

export function checkText(field: string, text: string): string {
    if (typeof text !== "string" || text === "") {
        throw invalid(field, `must be a string that is not empty, is ${text === "" ? "empty" : kindOf(text)}`);
    }
    return text;
}

export function checkFlag(field: string, flag: boolean): boolean {
    if (typeof flag !== "boolean") {
        throw invalid(field, `must be true or false, is ${kindOf(flag)}`);
    }
    return flag;
}

export function checkList<T>(field: string, list: readonly T[]): readonly T[] {
    if (!Array.isArray(list)) {
        throw invalid(field, `must be an array, is ${kindOf(list)}`);
    }
    // Holes become undefined: `map` would pass over them unchecked.
    return [...list];
}

/** An object with no other fields than those known. An array, a Map, a Date or a promise has none, and is not one. */
export function checkObject<T extends object>(field: string, object: T, known: readonly string[]): T {
    const tag = Object.prototype.toString.call(object);
    if (tag !== "[object Object]") {
        const kind = typeof object === "object" && object !== null ? `of type ${tag.slice(8, -1)}` : kindOf(object);
        throw invalid(field, `must be an object, is ${kind}; its fields are ${known.join(", ")}`);
    }
    for (const name in object) {
        if (!known.includes(name)) {
            throw invalid(`${field}.${name}`, `is unknown; the known fields are ${known.join(", ")}`);
        }
    }
    return object;
}

/** The same for options, which may be left out. */
export function checkOptions(options: object | undefined, known: readonly string[]): void {
    if (options !== undefined) {
        checkObject("options", options, known);
    }
}

export function checkCount(
    field: string,
    count: number,
    least: number,
    most: number = Number.MAX_SAFE_INTEGER,
): number {
    if (!(Number.isInteger(count) && count >= least && count <= most)) {
        const allowed = most === Number.MAX_SAFE_INTEGER ? `of at least ${least}` : `from ${least} to ${most}`;
        throw invalid(
            field,
            `must be a whole number ${allowed}, is ${typeof count === "number" ? count : kindOf(count)}`,
        );
    }
    return count;
}

/** Rounds up: less than a millisecond must not become 0, which means something else. */
export function checkMs(field: string, ms: number, least = 1, most?: number): number {
    return checkCount(field, typeof ms === "number" && ms > 0 ? Math.ceil(ms) : ms, least, most);
}

export function checkTimeout(field: string, ms: number): number {
    return checkMs(field, ms, 1, TIMEOUT_MS_MAX);
}

export function checkSignal(signal: AbortSignal | undefined): AbortSignal | undefined {
    if (signal !== undefined && typeof signal?.addEventListener !== "function") {
        throw invalid("signal", `must be an AbortSignal, is ${kindOf(signal)}`);
    }
    return signal;
}

export function toInt64(field: string, given: number | bigint): bigint {
    const amount = Number.isSafeInteger(given) ? BigInt(given) : given;
    if (typeof amount !== "bigint" || BigInt.asIntN(64, amount) !== amount) {
        throw invalid(field, "must be a safe integer, or a bigint from -2^63 to 2^63 - 1");
    }
    return amount;
}

function checkUint64(field: string, number: bigint): bigint {
    if (typeof number !== "bigint" || BigInt.asUintN(64, number) !== number) {
        throw invalid(
            field,
            `must be a bigint from 0 to 2^64 - 1, is ${typeof number === "bigint" ? number : kindOf(number)}`,
        );
    }
    return number;
}

/** Also accepts the decimal text that a version becomes in JSON. A number is refused, because it has lost digits. */
export function toVersion(field: string, given: bigint | string): bigint {
    const version = typeof given === "string" && /^(0|[1-9]\d{0,19})$/.test(given) ? BigInt(given) : given;
    if (typeof version !== "bigint" || BigInt.asUintN(64, version) !== version) {
        const found = typeof version === "bigint" ? version : kindOf(version);
        throw invalid(field, `must be a bigint from 0 to 2^64 - 1, or its decimal text, is ${found}`);
    }
    return version;
}

export function toRead(read: Read | undefined): pb.ReadOptions {
    if (read === undefined) {
        return LINEARIZABLE;
    }
    const { CONSISTENCY_LEASE, CONSISTENCY_STALE, CONSISTENCY_SNAPSHOT } = pb.Consistency;
    switch (read?.mode) {
        case "linearizable":
            checkObject("read", read, FIELDS.plainRead);
            return LINEARIZABLE;
        case "lease":
            checkObject("read", read, FIELDS.plainRead);
            return { ...LINEARIZABLE, consistency: CONSISTENCY_LEASE };
        case "stale":
            checkObject("read", read, FIELDS.staleRead);
            return {
                ...LINEARIZABLE,
                consistency: CONSISTENCY_STALE,
                maxStalenessMs: BigInt(checkMs("read.maxMs", read.maxMs ?? 0, 0)),
            };
        case "snapshot":
            checkObject("read", read, FIELDS.snapshotRead);
            return {
                ...LINEARIZABLE,
                consistency: CONSISTENCY_SNAPSHOT,
                snapshotTimestamp: toVersion("read.at", read.at),
            };
        default:
            throw invalid("read.mode", 'must be "linearizable", "lease", "stale" or "snapshot"');
    }
}

export function toExpiry({ ttlMs, lease }: Lifetime = {}): pb.Expiry | undefined {
    if (lease === undefined) {
        return ttlMs === undefined ? undefined : { when: { $case: "afterMs", value: BigInt(checkMs("ttlMs", ttlMs)) } };
    }
    if (ttlMs !== undefined) {
        throw invalid("ttlMs", "cannot be combined with a lease");
    }
    return { when: { $case: "leaseId", value: checkUint64("lease", typeof lease === "object" ? lease?.id : lease) } };
}

export function toCondition(condition: Condition | JsonCondition, field: string): pb.Condition {
    const { key, value, version, exists }: { key: Data; value?: Data; version?: bigint | string; exists?: boolean } =
        checkObject(field, condition, FIELDS.condition);
    const bytes = toKey(key, `${field}.key`);
    if ([value, version, exists].filter((expected) => expected !== undefined).length !== 1) {
        throw invalid(field, "needs exactly one of value, version and exists");
    }
    if (value !== undefined) {
        return { key: bytes, expected: { $case: "value", value: toValue(value, `${field}.value`) } };
    }
    if (version !== undefined) {
        return { key: bytes, expected: { $case: "commitTimestamp", value: toVersion(`${field}.version`, version) } };
    }
    if (typeof exists !== "boolean") {
        throw invalid(`${field}.exists`, `must be true or false, is ${kindOf(exists)}`);
    }
    return { key: bytes, expected: { $case: "exists", value: exists } };
}

export function toWrites(writes: JsonBatch): { conditions: pb.Condition[]; operations: pb.WriteOperation[] } {
    const { conditions = [], operations } = checkObject("batch", writes, FIELDS.batch);
    return {
        conditions: checkList("conditions", conditions).map((item, index) => toCondition(item, `conditions[${index}]`)),
        operations: checkList("operations", operations).map((item, index) => toOperation(item, `operations[${index}]`)),
    };
}

function isAdd(operation: Operation | Add): operation is Add {
    return "add" in Object(operation);
}

/** `path` precedes the names of the fields in errors. */
export function toAdd(key: Buffer, operation: Omit<Add, "add">, path: string): pb.AddOperation {
    const { delta, min, max } = operation;
    return {
        key,
        delta: toInt64(`${path}delta`, delta),
        min: min === undefined ? undefined : toInt64(`${path}min`, min),
        max: max === undefined ? undefined : toInt64(`${path}max`, max),
        expiry: toExpiry(operation),
        position: 0,
    };
}

function toOperation(operation: Operation | Add, field: string): pb.WriteOperation {
    if (isAdd(operation)) {
        const key = toKey(checkObject(field, operation, FIELDS.add).add, `${field}.add`);
        return { operation: { $case: "add", value: toAdd(key, operation, `${field}.`) } };
    }
    if ("put" in checkObject(field, operation, FIELDS.operation) === "delete" in operation) {
        throw invalid(field, "needs either put and value, or delete, or add and delta");
    }
    if ("delete" in operation) {
        checkObject(field, operation, FIELDS.deletion);
        return deleting(toKey(operation.delete, `${field}.delete`));
    }
    return putting(
        toKey(operation.put, `${field}.put`),
        toValue(operation.value, `${field}.value`),
        toExpiry(operation),
    );
}

export function putting(key: Buffer, value: Buffer, expiry: pb.Expiry | undefined): pb.WriteOperation {
    return { operation: { $case: "put", value: { key, value, expiry, etcd: undefined } } };
}

export function deleting(key: Buffer): pb.WriteOperation {
    return { operation: { $case: "delete", value: { key } } };
}

/** Bounds as messages have them, where empty is none, and the users' keys that they allow. */
export interface CheckedBounds {
    readonly prefix: Buffer;
    readonly start: Buffer;
    readonly end: Buffer;
    readonly keys: KeyRange;
}

export function toBounds(bounds: Bounds): CheckedBounds {
    const bound = (field: keyof Bounds): Buffer => {
        const given = bounds[field];
        return given === undefined ? NO_BYTES : toBytes(field, given, KEY_BYTES_MAX);
    };
    const [prefix, start, end] = [bound("prefix"), bound("start"), bound("end")];
    if (prefix.length === 0) {
        return { prefix, start, end, keys: { start: toBinary(start), end: toBinary(end) } };
    }
    if (start.length > 0 || end.length > 0) {
        throw invalid("prefix", "cannot be combined with start or end");
    }
    return { prefix, start, end, keys: { start: toBinary(prefix), end: prefixEnd(toBinary(prefix)) } };
}

export function toEntry({ key, value, commitTimestamp }: pb.KeyValue): Entry {
    return withJson({ key, value, version: commitTimestamp });
}
