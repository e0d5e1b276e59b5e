// What only JavaScript can give: fields that do not exist, and options that are no object.

import assert from "node:assert/strict";
import { test } from "node:test";
import { connect } from "kv-client";
import { fake } from "./support.mjs";

test("every object is refused if it has an unknown field or is none, and nothing is sent", async (t) => {
    const { kv, endpoints, sent } = await fake(t);
    const [lease, lock] = [await kv.lease(600_000), await kv.lock("held", { ttlMs: 600_000 })];
    const operations = [{ delete: "a" }];
    const takers: ((given: never) => unknown)[] = [
        (given) => connect(endpoints, given),
        (tls) => connect(endpoints, { tls }),
        (given) => kv.get("a", given),
        (given) => kv.getMany(["a"], given),
        (given) => kv.timeToLive("a", given),
        (given) => kv.scan(given),
        (given) => kv.scanPage(given),
        (given) => kv.put("a", "b", given),
        (given) => kv.delete("a", given),
        (given) => kv.expire("a", 1, given),
        (given) => kv.compareAndSet(given, "b"),
        (given) => kv.compareAndSet({ key: "a", exists: true }, null, given),
        (given) => kv.batch(given),
        (given) => kv.batch({ operations }, given),
        (given) => kv.batch({ operations: [given] }),
        (given) => kv.batch({ conditions: [given], operations }),
        (given) => kv.snapshot(given),
        (given) => kv.transaction(() => 1, given),
        (given) => kv.transaction((tx) => tx.put("a", "b", given)),
        (given) => kv.transaction((tx) => tx.scan(given)),
        (given) => kv.transaction((tx) => tx.add("a", 1, given)),
        (given) => kv.transaction((tx) => tx.require(given)),
        (given) => kv.watch(given),
        (given) => kv.lease(1000, given),
        (given) => kv.lock("w", given),
        (given) => kv.tryLock("w", given),
        (given) => kv.claims("w", given),
        (given) => kv.count(given),
        (given) => kv.increment("a", 1, given),
        (given) => kv.deleteRange("a", "b", given),
        (given) => kv.deletePrefix("a", given),
        (given) => kv.deleteAll(given),
        (given) => kv.election("w").campaign("a", given),
        (given) => kv.election("w").leader(given),
        (given) => kv.election("w").observe(given),
        (given) => kv.consumer("w", given),
        (given) => kv.consumers(given),
        (given) => kv.consumerState("w", given),
        (given) => kv.resetConsumer("w", given),
        (given) => kv.deleteConsumer("w", given),
        (given) => lease.lost(given),
        (given) => lease.revoke(given),
        (given) => lock.lost(given),
        (given) => lock.release(given),
    ];
    const refused = (call: () => unknown, message: RegExp) =>
        assert.rejects(async () => await call(), { reason: "INVALID_REQUEST", message }, String(call));
    await sent();
    for (const take of takers) {
        await refused(() => take({ ttl: 60 } as never), /\.ttl\b.*is unknown; the known fields are \w+/);
        for (const given of [60, "a", null, [], new Date()]) {
            await refused(() => take(given as never), /must be an object/);
        }
    }
    await refused(() => kv.lock("w", { waitMs: 100 } as never), /options\.waitMs/);
    await refused(() => kv.lock("w", { mode: { among: 2, of: 3 } as never }), /mode\.of/);
    await refused(() => kv.batch({ operations: [{ delete: "a", value: "b" }] }), /operations\[0\]\.value/);
    for (const mode of ["linearizable", "lease", "stale", "snapshot"]) {
        await refused(() => kv.get("a", { read: { mode, max: 5 } as never }), /read\.max\b/);
    }
    assert.deepEqual(await sent(), []);
});
