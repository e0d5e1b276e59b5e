// Against one real node: adds, required conditions, kept TTLs, reverse scans and conflicts of transactions.

import assert from "node:assert/strict";
import { test } from "node:test";
import type { ActiveTransaction, Entry, Keyspace, Transaction } from "kv-client";
import { kv } from "./real-node.mjs";
import { PATIENT, until } from "./support.mjs";

const ttlMs = 3_600_000;

async function text(keyspace: Keyspace, key: string): Promise<string | undefined> {
    return (await keyspace.get(key))?.value.toString();
}

function keys(entries: Entry[]): string {
    return entries.map(({ key }) => key).join();
}

test("concurrent adds do not conflict, and a violated bound writes nothing", async () => {
    await kv.put("stock", "15");
    let runs = 0;
    const place = (number: number) =>
        kv.transaction(async (tx) => {
            runs++;
            await tx.get(`user:${number}`);
            tx.put(`order:${number}`, "");
            tx.add("sold", 1);
            tx.add("stock", -1, { min: 0 });
        });
    const results = await Promise.allSettled(Array.from({ length: 20 }, (_, number) => place(number)));
    const refusals = results.flatMap((result) => (result.status === "rejected" ? [result.reason] : []));
    assert.deepEqual(
        refusals.map(({ name, key, operation, current }) => `${name} ${key} ${operation} ${current}`),
        Array(5).fill("OutOfBoundsError stock 1 0"),
    );
    assert.match(refusals[0].message, /cannot add -1 to key "stock": it holds 0, and the minimum is 0/);
    assert.deepEqual([runs, await kv.count({ prefix: "order:" }), await text(kv, "sold")], [20, 15, "15"]);
});

test("a key that is added to cannot be read afterwards, put or deleted", async () => {
    const uses: ((tx: ActiveTransaction) => unknown)[] = [
        (tx) => tx.put("{n}", "1"),
        (tx) => tx.delete("{n}"),
        (tx) => tx.get("{n}"),
        (tx) => tx.scan({ prefix: "{n}" }),
    ];
    const add = (tx: ActiveTransaction) => tx.add("{n}", 1);
    const orders = [...uses.map((use) => [add, use]), ...uses.slice(0, 2).map((use) => [use, add])];
    for (const [first, second] of orders) {
        const work = async (tx: ActiveTransaction) => [await first?.(tx), await second?.(tx)];
        await assert.rejects(kv.transaction(work), { reason: "INVALID_REQUEST", message: /"\{n\}"/ });
    }
    await kv.transaction(async (tx) => [await tx.get("{n}"), add(tx), add(tx)]);
    assert.equal(await text(kv, "{n}"), "2");
});

test("a conflict is retried under a guard, and a lost lock ends the transaction", async () => {
    const lock = await kv.lock("guarded", { ttlMs: PATIENT.timeoutMs });
    let runs = 0;
    const work = async (tx: ActiveTransaction) => {
        tx.require(lock.guard);
        await tx.get("input");
        if (++runs === 1) {
            await kv.put("input", "changed");
        }
        tx.put("output", String(runs));
    };
    await kv.transaction(work);
    assert.equal((await kv.transactionWithVersion((tx) => tx.require(lock.guard))).version, 0n);
    await lock.release();
    await assert.rejects(kv.transaction(work), { reason: "REFUSED", outcome: "NOT_APPLIED", message: /lock:/ });
    assert.deepEqual([runs, await text(kv, "output")], [3, "2"]);
});

test("a required key does not hide its own insertion into a scanned range", async () => {
    const seen = await kv.transaction(async (tx) => {
        const found = await tx.scan({ prefix: "{p}:" });
        if (found.length === 0) {
            await kv.put("{p}:1", "");
        }
        tx.require({ key: "{p}:1", exists: true });
        return keys(found);
    });
    assert.equal(seen, "{p}:1");
});

test("keepTtl keeps the expiry or lease of a key, however it was read", async () => {
    const lease = await kv.lease(PATIENT.timeoutMs);
    const expiring = ["{s}:got", "{s}:scanned", "{s}:unread", "{s}:deleted"];
    await kv.batch({ operations: expiring.map((put) => ({ put, value: "old", ttlMs })) });
    await kv.put("{s}:leased", "old", { lease });
    const all = [...expiring, "{s}:put", "{s}:new"];
    await kv.transaction(async (tx) => {
        await tx.get("{s}:got");
        await tx.scan({ prefix: "{s}:scanned" });
        tx.delete("{s}:deleted");
        tx.put("{s}:put", "", { ttlMs });
        for (const key of [...all, ...all, "{s}:leased"]) {
            tx.put(key, "new", { keepTtl: true });
        }
    });
    const minutes = await Promise.all(
        all.map(async (key) => Math.round(((await kv.timeToLive(key)) ?? 0) / 600_000) * 10),
    );
    assert.deepEqual(minutes, [60, 60, 60, Number.POSITIVE_INFINITY, 60, Number.POSITIVE_INFINITY]);
    assert.deepEqual([await text(kv, "{s}:unread"), await text(kv, "{s}:leased")], ["new", "new"]);

    const refused = { reason: "INVALID_REQUEST", message: /keepTtl/ };
    await assert.rejects(
        kv.transaction((tx) => tx.put("a", "", { keepTtl: true, ttlMs })),
        refused,
    );
    await assert.rejects(
        kv.transaction((tx) => tx.put(lease.guard.key, "", { keepTtl: true })),
        refused,
    );
    await lease.revoke();
    await until(async () => (await kv.get("{s}:leased")) === undefined);
});

test("a reverse scan sees own writes, and protects the range from its last key on", async () => {
    const ranged = await kv.createKeyspace("ranged", { kind: "range" });
    await ranged.batch({ operations: ["k2", "k4", "k6", "k8"].map((put) => ({ put, value: "" })) });
    const inserts = ["k5", "k1"];
    const seen: string[] = [];
    await ranged.transaction(async (tx) => {
        tx.delete("k8");
        tx.put("k7", "");
        seen.push(keys(await tx.scan({ prefix: "k", limit: 3, reverse: true })));
        await ranged.put(inserts.shift() ?? assert.fail("an insert below the range conflicted"), "");
    });
    assert.deepEqual(seen, ["k7,k6,k4", "k7,k6,k5"]);
    await assert.rejects(
        kv.transaction((tx) => tx.scan({ prefix: "{a}", reverse: true })),
        { reason: "INVALID_REQUEST" },
    );
});

test("a transaction that runs out of time after a conflict names the conflict, unless the timeout is another call's", async (t) => {
    const now = performance.now.bind(performance);
    let aheadMs = 0;
    t.mock.method(performance, "now", () => now() + aheadMs);
    const afterConflict = (then: (tx: Transaction) => Promise<unknown>) => {
        let runs = 0;
        const work = async (tx: Transaction) => {
            await tx.get("hot");
            tx.put("hot", "");
            await (++runs === 1 ? kv.put("hot", "") : then(tx));
        };
        return kv.transaction(work, { timeoutMs: 30_000 });
    };
    const lateRead = (tx: Transaction) => {
        aheadMs += 30_000;
        return tx.get("cold");
    };
    await assert.rejects(afterConflict(lateRead), {
        name: "DeadlineError",
        reason: "DEADLINE_EXCEEDED",
        outcome: "NOT_APPLIED",
        message: /^the transaction conflicted with concurrent writes in 1 run .* 30000 ms: .* for counters$/,
    });
    const otherCall = () => kv.transaction(() => new Promise(() => undefined), { timeoutMs: 1 });
    await assert.rejects(afterConflict(otherCall), { message: /^timed out after 1 ms/ });
});

test("a stub of the method still passes a transaction without the newer methods to the function", async () => {
    const written: unknown[] = [];
    const fake: Transaction = {
        get: async () => undefined,
        scan: async () => [],
        put: (key) => void written.push(key),
        delete: (key) => void written.push(key),
    };
    const stub: Pick<Keyspace, "transaction" | "compareAndSet"> = {
        transaction: async (work) => await work(fake),
        compareAndSet: async (condition) => ({
            applied: true,
            version: "version" in condition ? condition.version : 0n,
        }),
    };
    await stub.transaction((tx) => tx.put("a", "1"));
    assert.deepEqual(written, ["a"]);
});
