// How many parts of a read of many keys are in flight.

import assert from "node:assert/strict";
import { test } from "node:test";
import { FanOut } from "#internal/requests/fan-out";
import { fake } from "./support.mjs";

test("parts in flight are limited by node and by bytes", () => {
    for (const [nodes, keyCount, perNode] of [
        [3, 4096, 16],
        [16, 1, 8],
        [16, 4096, 4],
    ] as const) {
        const keys = new Array<Buffer>(keyCount).fill(Buffer.from("k"));
        const fanOut = new FanOut();
        for (let number = 0; number < 20 * nodes; number++) {
            fanOut.add({ node: BigInt(number) / 20n, keys });
        }
        const started = new Map<bigint, number>();
        for (let part = fanOut.start(); part; part = fanOut.start()) {
            started.set(part.node, (started.get(part.node) ?? 0) + 1);
        }
        assert.deepEqual([...started.values()], new Array(nodes).fill(perNode));
        fanOut.finish({ node: 0n, keys });
        assert.deepEqual([fanOut.start()?.node, fanOut.start()], [0n, undefined]);
    }
});

test("a read asks 48 shards of three nodes at once", async (t) => {
    const { kv, tell, sent } = await fake(t, "3 shards=48");
    for (let number = 0; number < 48; number++) {
        await tell(`reply n${(number % 3) + 1} hold`);
    }
    const caller = new AbortController();
    const keys = Array.from({ length: 1000 }, (_, number) => `${number}`);
    const read = kv.getMany(keys, { signal: caller.signal });
    assert.equal(new Set(await sent(48)).size, 48);
    caller.abort();
    await assert.rejects(read, { name: "AbortError" });
});
