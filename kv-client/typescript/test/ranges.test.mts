// Range calls and counters against a scripted node: failures midway, older nodes, and invalid arguments.

import assert from "node:assert/strict";
import { type TestContext, test } from "node:test";
import { connect } from "kv-client";
import { Mock, NO_BYTES, type Response, refusal, stored } from "./mock.mjs";
import { PATIENT } from "./support.mjs";

async function scripted(t: TestContext, ...responses: Response[]) {
    const node = await Mock.start(t);
    node.script(...responses);
    const kv = await connect(node.address, PATIENT);
    t.after(() => kv.close());
    return { node, kv };
}

function step(deleted: bigint, cursor = "more"): Response {
    const value = { header: undefined, deleted, commitTimestamp: deleted, cursor: Buffer.from(cursor), atomic: false };
    return { $case: "deleteRange", value };
}

test("a deletion that fails reports the count, unless it deleted nothing", async (t) => {
    const reason = "PERMISSION_DENIED";
    const denied = refusal(reason);
    const { kv } = await scripted(t, step(3n), step(4n), denied, step(0n), denied, step(3n), denied);
    await assert.rejects(kv.deletePrefix("a"), { name: "PartialDeleteError", deleted: 7, reason, outcome: "UNKNOWN" });
    await assert.rejects(kv.deleteAll(), { name: "ServiceError", outcome: "NOT_APPLIED" });
    await assert.rejects(kv.deleteAll({ dryRun: true }), { name: "ServiceError", outcome: "NOT_APPLIED" });
});

test("a deletion's version is that of its last commit, and a counter keeps all digits in JSON", async (t) => {
    const value = { header: undefined, commitTimestamp: 5n, value: -(2n ** 63n) };
    const { kv } = await scripted(t, step(3n), step(0n, ""), { $case: "increment", value });
    assert.equal(JSON.stringify(await kv.deleteRange("a", "")), '{"deleted":3,"atomic":false,"version":"3"}');
    assert.equal(JSON.stringify(await kv.increment("a", -1)), '{"value":"-9223372036854775808","version":"5"}');
});

test("options that an older node ignores give no wrong result", async (t) => {
    const value = {
        header: undefined,
        entries: [stored("a", 1n), stored("b", 1n)],
        cursor: NO_BYTES,
        reverse: false,
        userKeysOnly: false,
        examined: 0,
        covered: undefined,
    };
    const { node, kv } = await scripted(t, { $case: "scan", value }, { $case: "scan", value });
    node.isOld = true;
    assert.equal(await kv.count(), 2);
    await assert.rejects(kv.scan({ reverse: true }).toArray(), /does not support reverse scans/);
    await assert.rejects(kv.watch({ afterVersion: 7n }), /does not support watches that start after a version/);
});

test("invalid arguments are refused, and nothing is sent", async (t) => {
    const { node, kv } = await scripted(t);
    const calls = [
        () => kv.deletePrefix(""),
        () => kv.deletePrefix(undefined as never),
        () => kv.deleteRange("", ""),
        () => kv.deleteRange("a", undefined as never),
        () => kv.deleteRange("b", "a"),
        () => kv.increment("a", 0.5),
        () => kv.increment("a", 2 ** 53),
        () => kv.increment("a", 2n ** 63n),
        () => kv.watch({ afterVersion: 0n }),
        () => kv.consumer("a}"),
        () => kv.consumer("a", { partitions: 257 }),
        () => connect(node.address, { token: "a", bearer: "a" }),
        () => connect(node.address, { hooks: [{}] }),
        () => connect(node.address, { logger: console.log as never }),
    ];
    for (const call of calls) {
        await assert.rejects(call, { reason: "INVALID_REQUEST" }, String(call));
    }
    assert.deepEqual([node.messages, node.watches], [[], []]);
});
