// Uses the calls that release 07e7b54f added to the TypeScript client, and prints OK.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import {
    type Consumer,
    type ConsumerListing,
    type ConsumerState,
    connect,
    type Delivery,
    type Election,
    type Hook,
    type Incremented,
    type Keyspace,
    KeyspaceNotFoundError,
    KvError,
    type Leader,
    type LeaderWatch,
    type Logger,
    PartialDeleteError,
    type RangeDeleted,
    type RequestInfo,
    type TokenProvider,
    VERSION,
} from "kv-client";
import { openTelemetryHook } from "kv-client/otel";

const { KV_ENDPOINTS = "", CA_FILE = "", TOKEN_FILE = "" } = process.env;
const options = { tls: { ca: readFileSync(CA_FILE) }, timeoutMs: 60_000 };

async function credentials(): Promise<void> {
    const token = readFileSync(TOKEN_FILE, "utf8").trim();
    const tokenProvider: TokenProvider = async () => token;
    for (const given of [{ token }, { tokenProvider }]) {
        await using client = await connect(KV_ENDPOINTS, { ...options, ...given });
        assert.equal(await client.get("nothing"), undefined);
    }
}

async function counters(kv: Keyspace): Promise<void> {
    assert.equal((await kv.increment("hits", 5, { ttlMs: 3_600_000 })).value, 5n);
    assert.equal((await kv.increment("hits")).value, 6n);
    const counted: Incremented = await kv.increment("hits", -8n);
    const entry = await kv.get("hits");
    assert.deepEqual([counted.value, counted.version], [-2n, entry?.version]);
    assert.equal(JSON.parse(JSON.stringify(entry)).value, "-2");
    assert.ok((await kv.delete("hits")).deleted);
}

async function ranges(kv: Keyspace): Promise<void> {
    await kv.batch({ operations: ["a:1", "a:2", "b:1", "b:2", "c:1", "c:2"].map((put) => ({ put, value: "1" })) });
    assert.deepEqual([await kv.count({ prefix: "a:" }), await kv.count({ start: "a:", end: "c:" })], [2, 4]);
    const [last] = await kv.scan({ reverse: true, limit: 1 }).toArray();
    assert.equal(`${last?.key}`, "c:2");
    assert.equal((await kv.deleteAll({ dryRun: true })).deleted, 6);
    const removed: RangeDeleted = await kv.deletePrefix("a:");
    assert.deepEqual([removed.deleted, removed.atomic, removed.version > 0n], [2, true, true]);
    assert.equal((await kv.deleteRange("b:", "c:")).deleted, 2);
    assert.equal((await kv.deleteAll()).deleted, 2);
}

async function listThenWatch(kv: Keyspace): Promise<void> {
    await kv.put("flag:old", "on");
    const snapshot = await kv.snapshot();
    await kv.put("flag:new", "on");
    for await (const { events } of await kv.watch({ prefix: "flag:", afterVersion: snapshot })) {
        assert.equal(`${events[0]?.key}`, "flag:new");
        return;
    }
    assert.fail("the watch ended");
}

async function election(kv: Keyspace): Promise<void> {
    const scheduler: Election = kv.election("scheduler");
    assert.equal(await scheduler.leader(), undefined);
    const term = await scheduler.campaign("first", { ttlMs: 60_000 });
    const leaders: LeaderWatch = scheduler.observe();
    const leader: Leader | undefined = (await leaders.next()).value;
    assert.deepEqual([leader?.value, leader?.token], ["first", term.token]);
    await term.release();
    assert.deepEqual(await leaders.next(), { done: false, value: undefined });
    await leaders.close();
}

async function consumer(kv: Keyspace): Promise<void> {
    const group = { prefix: "order:", partitions: 1, owner: "me", ttlMs: 60_000, batchSize: 10 };
    await using mails: Consumer = await kv.consumer("mails", group);
    await kv.put("order:1", "paid");
    const first: Delivery | undefined = await mails.receive();
    assert.deepEqual([`${first?.events[0]?.key}`, first?.partition, first?.isHeld], ["order:1", 0, true]);
    first?.release();
    for await (const delivery of mails) {
        assert.equal(`${delivery.events[0]?.key}`, "order:1");
        assert.ok((await delivery.acknowledge({ operations: [{ put: "mail:1", value: "due" }] })).applied);
        break;
    }
    await kv.put("order:2", "paid");
    await (await mails.receive())?.transaction(async (transaction) => transaction.put("mail:2", "due"));
    assert.equal(await kv.count({ prefix: "mail:" }), 2);
    const state: ConsumerState | undefined = await kv.consumerState("mails");
    assert.deepEqual([`${state?.prefix}`, state?.members[0]?.owner], ["order:", "me"]);
    const partition = state?.partitions[0];
    assert.ok(partition?.reader && partition.waiting === undefined && !partition.isLost);
    await mails.leave();
    const listing: ConsumerListing | undefined = (await kv.consumers())[0];
    assert.deepEqual([listing?.name, `${listing?.prefix}`, listing?.partitions], ["mails", "order:", 1]);
    assert.ok(await kv.resetConsumer("mails"));
    assert.ok(await kv.deleteConsumer("mails"));
}

const seen: string[] = [];
const ended: RequestInfo[] = [];
const logger: Logger = { debug: (message) => seen.push(message), warn: (message) => seen.push(message) };
const hook: Hook = {
    onStart: (request) => seen.push(request.operation),
    onRetry: (request, error) => seen.push(`${request.address} ${request.traceparent} ${error.reason}`),
    onEnd: (request) => ended.push(request),
};
const observed = { logger, hooks: [hook, openTelemetryHook()] };
await using client = await connect(KV_ENDPOINTS, { ...options, ...observed, tokenFile: TOKEN_FILE, compression: true });
await credentials();
for (const use of [counters, ranges, listThenWatch, election, consumer]) await use(client.keyspace("calls"));
await assert.rejects(client.keyspace("nowhere").get("a"), KeyspaceNotFoundError);
const partial: Pick<PartialDeleteError, "deleted"> = PartialDeleteError.prototype;
assert.ok(partial instanceof KvError);
const put = ended.find((request) => request.operation === "put");
assert.ok(seen.includes("put") && put?.keyspace === "calls" && put.attempts >= 1 && put.durationMs > 0);
assert.ok(VERSION);
console.log("OK");
