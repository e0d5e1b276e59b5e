// Uses the calls that release 0.1.2 added to the TypeScript client, and prints OK.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { connect, type Entry, type Keyspace, key, keyPrefix, type ScanPage, splitKey } from "kv-client";

const { KV_ENDPOINTS = "", CA_FILE = "", TOKEN_FILE = "" } = process.env;
const ITEMS = ["item/1", "item/2", "item/3"];
const HOUR_MS = 3_600_000;

function keys(entries: readonly Entry[]): string[] {
    return entries.map((entry) => `${entry.key}`);
}

function orderedKeys(): void {
    const joined = key("a/b", new Date("2030-01-04T17:38:05Z"), 42, -1n);
    assert.equal(joined, "a%2Fb/20300104T173805.000000Z/00000000000000000042/-99999999999999999999");
    assert.deepEqual(splitKey(joined).slice(0, 2), ["a/b", "20300104T173805.000000Z"]);
    assert.equal(keyPrefix("a/b"), "a%2Fb/");
    assert.equal(key({ epochNanoseconds: 1_893_778_685_000_001_000n }), "20300104T173805.000001Z");
}

async function pages(kv: Keyspace): Promise<void> {
    await kv.batch({ operations: ITEMS.map((put) => ({ put, value: "1" })) });
    const first: ScanPage = await kv.scanPage({ prefix: "item/", limit: 2, cursor: null });
    assert.deepEqual(keys(first.entries), ["item/1", "item/2"]);
    const last = await kv.scanPage({ prefix: "item/", limit: 2, cursor: first.cursor });
    assert.deepEqual([keys(last.entries), last.cursor], [["item/3"], undefined]);
    await assert.rejects(kv.scanPage({ prefix: "i", cursor: first.cursor }), { reason: "CURSOR_MISMATCH" });
}

async function userKeys(kv: Keyspace): Promise<void> {
    await using lease = await kv.lease(60_000);
    assert.deepEqual([await kv.count(), await kv.count({ userKeysOnly: true })], [4, 3]);
    assert.deepEqual(keys(await kv.scan({ userKeysOnly: true }).toArray()), ITEMS);
    assert.deepEqual(keys((await kv.scanPage({ userKeysOnly: true })).entries), ITEMS);
}

async function transactions(kv: Keyspace): Promise<void> {
    await kv.put("session", "empty", { ttlMs: HOUR_MS });
    await using lock = await kv.lock("checkout", { ttlMs: 60_000 });
    const newest = await kv.transaction(async (tx) => {
        tx.require(lock.guard);
        tx.add("stock", 2, { min: 0, max: 5n });
        tx.add("visits", 1n, { ttlMs: HOUR_MS });
        tx.put("session", "full", { keepTtl: true });
        return await tx.scan({ prefix: "item/", limit: 2, reverse: true });
    });
    assert.deepEqual(keys(newest), ["item/3", "item/2"]);
    for (const expiring of ["session", "visits"]) {
        assert.ok(Number.isFinite(await kv.timeToLive(expiring)));
    }
}

async function refusals(kv: Keyspace): Promise<void> {
    const oversold = kv.transaction((tx) => tx.add("stock", -3, { min: 0 }));
    await assert.rejects(oversold, { name: "OutOfBoundsError", operation: 0, current: 2n });
    const unguarded = kv.transaction((tx) => {
        tx.require({ key: "stock", exists: false });
        tx.put("sold", "1");
    });
    await assert.rejects(unguarded, { reason: "REFUSED" });
}

async function versionsInJson(kv: Keyspace): Promise<void> {
    const current = async () => ({ key: "item/1", version: `${(await kv.get("item/1"))?.version}` });
    assert.ok((await kv.compareAndSet(await current(), "2")).applied);
    assert.ok((await kv.batch({ conditions: [await current()], operations: [{ put: "item/1", value: "3" }] })).applied);
}

async function redelivery(kv: Keyspace): Promise<void> {
    await using mails = await kv.consumer("mails", { prefix: "order/", partitions: 1 });
    await kv.put("order/1", "paid");
    const first = await mails.receive();
    assert.equal(first?.attempt, 1);
    first?.release();
    const second = await mails.receive();
    assert.equal(second?.attempt, 2);
    await second?.transaction((tx) => tx.add("mails", 1));
    assert.equal(`${(await kv.get("mails"))?.value}`, "1");
}

orderedKeys();
const options = { tls: { ca: readFileSync(CA_FILE) }, tokenFile: TOKEN_FILE, timeoutMs: 60_000 };
await using client = await connect(KV_ENDPOINTS, options);
for (const use of [pages, userKeys, transactions, refusals, versionsInJson, redelivery]) {
    await use(client.keyspace("calls"));
}
console.log("OK");
