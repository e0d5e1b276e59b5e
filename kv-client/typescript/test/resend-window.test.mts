// How long a write is sent again, against a mock node that moves the client's clocks.

import assert from "node:assert/strict";
import { type TestContext, test } from "node:test";
import { type Client, connect } from "kv-client";
import * as pb from "#internal/generated/kv/v1/kv";
import { failure, Mock, NO_BYTES, type Response } from "./mock.mjs";
import { PATIENT } from "./support.mjs";

const TIMEOUT_MS = 1_200_000;

/** The failure of one attempt, and the time that passes before the client gets it. */
interface Step {
    readonly reason: string;
    readonly ms: number;
    /** Whether only the wall clock advances. */
    readonly isMachineSuspended?: boolean;
}

interface Scene {
    readonly kv: Client;
    readonly headers: (pb.RequestHeader | undefined)[];
    sequences(): (bigint | undefined)[];
}

const WRITES: Record<string, (kv: Client) => Promise<unknown>> = {
    put: (kv) => kv.put("k", "v"),
    delete: (kv) => kv.delete("k"),
    increment: (kv) => kv.increment("k", 1),
    compareAndSet: (kv) => kv.compareAndSet({ key: "k", exists: false }, "v"),
    batch: (kv) => kv.batch({ operations: [{ put: "k", value: "v" }] }),
    deleteRange: (kv) => kv.deleteRange("a", "z"),
    snapshot: (kv) => kv.snapshot(),
};

const SERVED: Response[] = [
    { $case: "get", value: pb.GetResponse.decode(NO_BYTES) },
    { $case: "put", value: pb.PutResponse.decode(NO_BYTES) },
    { $case: "delete", value: pb.DeleteResponse.decode(NO_BYTES) },
    { $case: "increment", value: pb.IncrementResponse.decode(NO_BYTES) },
    { $case: "compareAndSet", value: pb.CompareAndSetResponse.decode(NO_BYTES) },
    { $case: "batchWrite", value: pb.BatchWriteResponse.decode(NO_BYTES) },
    { $case: "deleteRange", value: pb.DeleteRangeResponse.decode(NO_BYTES) },
    { $case: "takeSnapshot", value: pb.TakeSnapshotResponse.decode(NO_BYTES) },
];

const unknown = (ms: number): Step => ({ reason: "OUTCOME_UNKNOWN", ms });
const noLeader = (ms: number): Step => ({ reason: "NO_LEADER", ms });

/** Connects to a node that fails one call for each step, and serves all later calls. */
async function start(t: TestContext, ...steps: Step[]): Promise<Scene> {
    const monotonic = performance.now.bind(performance);
    const wall = Date.now;
    let monotonicOffset = 0;
    let wallOffset = 0;
    t.mock.method(performance, "now", () => monotonic() + monotonicOffset);
    t.mock.method(Date, "now", () => wall() + wallOffset);
    const mock = await Mock.start(t);
    const headers: Scene["headers"] = [];
    mock.answer = (request): Response => {
        headers.push(request.value.header);
        const step = steps.shift();
        if (!step) {
            return SERVED.find((response) => response?.$case === request.$case);
        }
        wallOffset += step.ms;
        monotonicOffset += step.isMachineSuspended ? 0 : step.ms;
        const outcome = step.reason === "OUTCOME_UNKNOWN" ? "UNKNOWN" : "NOT_APPLIED";
        return { $case: "failure", value: failure(step.reason, outcome) };
    };
    const kv = await connect(mock.address, { ...PATIENT, timeoutMs: TIMEOUT_MS, attemptTimeoutMs: TIMEOUT_MS });
    t.after(() => kv.close());
    return { kv, headers, sequences: () => headers.map((header) => header?.session?.sequence) };
}

for (const [name, write] of Object.entries(WRITES)) {
    test(`${name} is sent again for one minute once it may have been applied`, async (t) => {
        const { kv, headers, sequences } = await start(t, unknown(20_000), unknown(10_000), noLeader(30_000));
        await assert.rejects(write(kv), { reason: "DEADLINE_EXCEEDED", outcome: "UNKNOWN", message: /not sent again/ });
        assert.deepEqual(sequences(), [1n, 1n, 1n]);
        assert.ok(Number(headers[1]?.timeoutMs) <= 40_000 && Number(headers[2]?.timeoutMs) <= 30_000);
    });

    test(`${name} gets a new sequence and a new window after it yields`, async (t) => {
        const { kv, sequences } = await start(t, unknown(30_000), { reason: "YIELDED", ms: 10_000 }, unknown(30_000));
        await write(kv);
        assert.deepEqual(sequences(), [1n, 1n, 2n, 2n]);
    });
}

test("the time of a suspended machine counts", async (t) => {
    const { kv, sequences } = await start(t, { ...unknown(60_000), isMachineSuspended: true });
    await assert.rejects(kv.put("k", "v"), { reason: "DEADLINE_EXCEEDED", outcome: "UNKNOWN" });
    assert.deepEqual(sequences(), [1n]);
});

test("attempts that were not applied start no window", async (t) => {
    const { kv, sequences } = await start(t, noLeader(200_000), noLeader(200_000), unknown(20_000));
    await kv.put("k", "v");
    assert.deepEqual(sequences(), [1n, 1n, 1n, 1n]);
});

test("a read is retried for its whole timeout", async (t) => {
    const { kv, headers } = await start(t, unknown(200_000), unknown(200_000));
    await kv.get("k");
    assert.equal(headers.length, 3);
});
