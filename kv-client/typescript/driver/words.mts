// The driver's JSON commands, and their conversion to and from the client's types.

import type { Add, Bounds, Condition, Entry, KeyspaceKind, LockMode, Operation, Read, WatchEvent } from "kv-client";

interface ConditionWords {
    key: string;
    value?: string;
    version?: string;
    exists?: boolean;
}

/** The fields of all ops: each has those that the spec names for it. */
export interface Message {
    id: number;
    op: string;
    client: string;
    keyspace?: string;
    timeout_ms?: number;
    endpoints: string[];
    connect_timeout_ms?: number;
    attempt_timeout_ms?: number;
    compression?: boolean;
    cluster_id?: string;
    ca?: string;
    certificate?: string;
    private_key?: string;
    bearer?: string;
    token_file?: string;
    user?: string;
    password?: string;
    key?: string;
    keys: string[];
    value?: string;
    read?: { mode: Read["mode"]; max_ms?: number; at: string };
    prefix?: string;
    start?: string;
    end?: string;
    pattern?: string;
    limit?: number;
    page_size?: number;
    keys_only?: boolean;
    user_keys_only?: boolean;
    cursor?: string;
    keep_ttl?: boolean;
    min?: string;
    max?: string;
    ttl_ms?: number;
    keep_ms?: number;
    condition: ConditionWords;
    conditions: ConditionWords[];
    operations: { key: string; value?: string; ttl_ms?: number; delta?: string; min?: string; max?: string }[];
    guard?: string;
    txn?: string;
    fail?: boolean;
    watch: string;
    previous?: boolean;
    after?: string;
    lease?: string;
    lock: string;
    name: string;
    mode?: string;
    owner?: string;
    wait_ms?: number;
    reverse?: boolean;
    all?: boolean;
    dry_run?: boolean;
    delta: string;
    after_version?: string;
    consumer: string;
    partitions?: number;
    kind?: KeyspaceKind;
    shards?: number;
    split_keys?: string[];
    replicas?: number;
    retention_ms?: number;
    without_fast_failover?: boolean;
    if_not_exists?: boolean;
}

export function bytes(characters: string | undefined): Buffer {
    return Buffer.from(characters ?? "", "latin1");
}

export function text(data: Buffer): string {
    return data.toString("latin1");
}

export function integer(decimal: string | undefined): bigint | undefined {
    return decimal === undefined ? undefined : BigInt(decimal);
}

export function entry(found: Entry | undefined): object | null {
    return found ? { key: text(found.key), value: text(found.value), version: found.version } : null;
}

export function event({ key, value, version, previous }: WatchEvent): object {
    return { key: text(key), value: value ? text(value) : null, version, previous: entry(previous) };
}

export function bounds({ prefix, start, end }: Message): Bounds {
    return { prefix: bytes(prefix), start: bytes(start), end: bytes(end) };
}

export function read(words: NonNullable<Message["read"]>): Read {
    if (words.mode === "snapshot") {
        return { mode: "snapshot", at: BigInt(words.at) };
    }
    return words.mode === "stale" ? { mode: "stale", maxMs: words.max_ms } : { mode: words.mode };
}

export function condition({ key, value, version, exists }: ConditionWords): Condition {
    if (value !== undefined) {
        return { key: bytes(key), value: bytes(value) };
    }
    return version === undefined
        ? { key: bytes(key), exists: exists === true }
        : { key: bytes(key), version: BigInt(version) };
}

export function operation({ key, value, ttl_ms, delta, min, max }: Message["operations"][number]): Operation | Add {
    if (delta !== undefined) {
        return { add: bytes(key), delta: BigInt(delta), min: integer(min), max: integer(max), ttlMs: ttl_ms };
    }
    return value === undefined ? { delete: bytes(key) } : { put: bytes(key), value: bytes(value), ttlMs: ttl_ms };
}

export function mode(name = "exclusive"): LockMode {
    return name === "exclusive" || name === "shared" ? name : { among: Number(name.replace("among:", "")) };
}

export function modeName(given: LockMode): string {
    return typeof given === "string" ? given : `among:${given.among}`;
}
