// Transactions, leases and locks, as far as they have to do with promises and signals.

import assert from "node:assert/strict";
import { test } from "node:test";
import { setTimeout } from "node:timers/promises";
import { connect, InvalidRequestError, type Transaction } from "kv-client";
import { failure, Mock, NO_BYTES, stored } from "./mock.mjs";
import { fake, PATIENT, until } from "./support.mjs";

test("whatever a function throws is passed on as it is, and nothing is written", async (t) => {
    const { kv } = await fake(t);
    const own = new RangeError("too little");
    const failing = kv.transaction((tx) => {
        tx.put("a", "1");
        // It fails once the function has ended, and nobody awaits it.
        void tx.get("b");
        throw own;
    });
    await assert.rejects(failing, (error) => error === own);
    assert.equal(await kv.get("a"), undefined);
});

test("a function that waits for ever is given up by the timeout or the signal, and writes nothing later", async (t) => {
    const { kv } = await fake(t);
    const kept: Transaction[] = [];
    const stuck = (tx: Transaction) => new Promise(() => kept.push(tx));
    await assert.rejects(kv.transaction(stuck, { timeoutMs: 50 }), {
        reason: "DEADLINE_EXCEEDED",
        outcome: "NOT_APPLIED",
    });
    const caller = new AbortController();
    const aborted = kv.transaction(stuck, { signal: caller.signal });
    caller.abort();
    await assert.rejects(aborted, { reason: "CANCELLED", outcome: "NOT_APPLIED" });
    assert.equal(kept.length, 2);
    for (const tx of kept) {
        assert.throws(() => tx.put("a", "1"), InvalidRequestError);
    }
});

test("changing the bytes of an entry changes nothing in the transaction", async (t) => {
    const { kv } = await fake(t);
    await kv.put("a", "1");
    const again = await kv.transaction(async (tx) => {
        (await tx.get("a"))?.value.fill(0);
        return (await tx.get("a"))?.value.toString();
    });
    assert.equal(again, "1");
});

test("a key that comes into a range between two scans of it has the function run again", async (t) => {
    const node = await Mock.start(t);
    let scans = 0;
    node.answer = ({ $case }) => {
        if ($case === "scan") {
            const entries = ++scans === 1 ? [] : [stored("seat:1", 5n)];
            return {
                $case,
                value: {
                    header: undefined,
                    entries,
                    cursor: NO_BYTES,
                    reverse: false,
                    userKeysOnly: false,
                    examined: 0,
                    covered: undefined,
                },
            };
        }
        // All conditions hold: the key is there, as the second scan has found it.
        const value = {
            header: undefined,
            succeeded: true,
            commitTimestamp: 6n,
            failedCondition: 0,
            current: undefined,
            deleted: 0,
            values: [],
            boundViolation: undefined,
        };
        return $case === "batchWrite" ? { $case, value } : { $case: "failure", value: failure("REFUSED") };
    };
    await using kv = await connect(node.address, PATIENT);
    const counts = await kv.transaction(async (tx) => {
        tx.delete("seat:9");
        return [(await tx.scan({ prefix: "seat:" })).length, (await tx.scan({ prefix: "seat:" })).length];
    });
    assert.deepEqual(counts, [1, 1]);
});

test("a lock that is free is had without a wait, and released at the end of its block", async (t) => {
    const { kv } = await fake(t);
    {
        await using lock = await kv.tryLock("report", { ttlMs: 600_000 });
        assert.equal(lock?.isHeld, true);
        assert.equal(await kv.tryLock("report"), undefined);
        assert.equal((await kv.claims("report")).length, 1);
    }
    assert.deepEqual(await kv.claims("report"), []);
});

test("whoever aborts its wait for a lock takes its claim back", async (t) => {
    const node = await Mock.start(t);
    node.answer = ({ $case }) => {
        if ($case === "scan") {
            return {
                $case,
                value: {
                    header: undefined,
                    entries: [stored("lock:{r}:a", 1n), stored("lock:{r}:b", 2n)],
                    cursor: NO_BYTES,
                    reverse: false,
                    userKeysOnly: false,
                    examined: 0,
                    covered: undefined,
                },
            };
        }
        const value = {
            header: undefined,
            succeeded: true,
            commitTimestamp: 2n,
            failedCondition: 0,
            current: undefined,
            deleted: 0,
            values: [],
            boundViolation: undefined,
        };
        return $case === "batchWrite" ? { $case, value } : { $case: "delete", value: { ...value, deleted: true } };
    };
    await using kv = await connect(node.address, PATIENT);
    const caller = new AbortController();
    const waiting = kv.lock("r", { signal: caller.signal });
    await until(() => node.watches.length === 1);
    caller.abort();
    await assert.rejects(waiting, { reason: "CANCELLED" });
    await until(() => node.messages.flat().some(({ $case }) => $case === "delete"));
    await until(() => node.watches[0]?.stream.cancelled === true);
});

test("a lease counts as lost once nobody could renew it for its time", async (t) => {
    const { kv, tell } = await fake(t);
    const lease = await kv.lease(1000);
    await tell("kill n1");
    await lease.lost();
    assert.equal(lease.isAlive, false);
});

test("a transaction whose time runs out in a read says who was asked", async (t) => {
    const { kv, tell, endpoints } = await fake(t);
    await tell("kill n1");
    // It ends after its read has failed, and so after the time is up.
    const reading = kv.transaction((tx) => tx.get("a").finally(() => setTimeout(100)), { timeoutMs: 300 });
    await assert.rejects(reading, {
        reason: "DEADLINE_EXCEEDED",
        message: new RegExp(RegExp.escape(endpoints.join())),
    });
});

test("a claim is taken back also if that takes longer than its caller waits", async (t) => {
    const node = await Mock.start(t);
    const caller = new AbortController();
    node.answer = () => {
        caller.abort();
        return { $case: "failure", value: failure("NO_LEADER") };
    };
    await using kv = await connect(node.address, PATIENT);
    await assert.rejects(kv.lock("r", { signal: caller.signal }), { reason: "CANCELLED", outcome: "UNKNOWN" });
    // One more may have been on its way.
    const before = node.messages.length + 1;
    await until(() => node.messages.length > before);
    assert.equal(node.messages.at(-1)?.[0]?.$case, "delete");
});

test("a function that returns before its read has ended is refused, and nothing is written", async (t) => {
    const { kv } = await fake(t);
    const hasty = kv.transaction((tx) => tx.put("a", String(tx.get("b"))));
    await assert.rejects(hasty, { reason: "INVALID_REQUEST", outcome: "NOT_APPLIED", message: /await each get/ });
    assert.equal(await kv.get("a"), undefined);
    assert.equal(await kv.transaction((tx) => tx.get("a")), undefined);
});
