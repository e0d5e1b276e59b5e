// The window that an overloaded node sends with its replies.

import assert from "node:assert/strict";
import { EventEmitter } from "node:events";
import { test } from "node:test";
import { setImmediate } from "node:timers/promises";
import { Pipeline, type Request } from "#internal/connection/pipeline";
import { Watchdog } from "#internal/connection/watchdog";
import { ErrorResponse } from "#internal/failure";
import * as pb from "#internal/generated/kv/v1/kv";

const EMPTY = new Uint8Array();
const HEADER = pb.RequestHeader.decode(EMPTY);
const READ: Request = { $case: "get", value: { ...pb.GetRequest.decode(EMPTY), header: HEADER } };
const WRITE: Request = {
    $case: "put",
    value: { ...pb.PutRequest.decode(EMPTY), header: { ...HEADER, session: pb.Session.decode(EMPTY) } },
};

/** Records the ids of the calls that are written to it. */
class RecordingStream extends EventEmitter {
    readonly ids: bigint[] = [];

    write({ calls }: pb.PipelineRequest, written: () => void): void {
        this.ids.push(...calls.map(({ id }) => id));
        written();
    }
}

test("a full window holds back writes until it is lifted or expires", async (t) => {
    let now = 0;
    t.mock.method(performance, "now", () => now);
    const stream = new RecordingStream();
    const watchdog = new Watchdog(1000, () => assert.fail("no probe is needed"));
    const pipeline = new Pipeline("nowhere", stream as never, watchdog, () => stream.removeAllListeners());
    t.after(() => pipeline.end(false, "the test has ended"));

    async function isSent(request: Request): Promise<boolean> {
        const before = stream.ids.length;
        const limit = 600_000;
        const answer = pipeline.call({ request, bytes: 0, until: limit, extensionMs: 0, limit, signal: undefined });
        await setImmediate();
        if (stream.ids.length > before) {
            return true;
        }
        const failure = await answer;
        assert.ok(failure instanceof ErrorResponse);
        const { reason, outcome, retry, retryAfterMs } = failure;
        assert.deepEqual([reason, outcome, retry, retryAfterMs], ["OVERLOADED", "NOT_APPLIED", "here", 50]);
        return false;
    }

    function reply(id: bigint, callsMax: number): void {
        stream.emit("data", { replies: [{ id, response: undefined }], callsMax });
    }

    assert.deepEqual([await isSent(WRITE), await isSent(WRITE), await isSent(WRITE)], [true, true, true]);
    reply(1n, 3);
    assert.deepEqual([await isSent(WRITE), await isSent(WRITE), await isSent(READ)], [true, false, true]);
    stream.emit("data", { replies: [], callsMax: 0 });
    assert.equal(await isSent(WRITE), false, "a receipt carries no window");
    reply(2n, 0);
    assert.equal(await isSent(WRITE), true);
    reply(3n, 2);
    now = 9999;
    assert.equal(await isSent(WRITE), false);
    now = 10_000;
    assert.equal(await isSent(WRITE), true);
});

test("a full window does not hold back renewals and releases", async (t) => {
    t.mock.method(performance, "now", () => 0);
    const stream = new RecordingStream();
    const watchdog = new Watchdog(1000, () => assert.fail("no probe is needed"));
    const pipeline = new Pipeline("nowhere", stream as never, watchdog, () => stream.removeAllListeners());
    t.after(() => pipeline.end(false, "the test has ended"));

    async function expectSent(isSent: boolean, requests: Request[]): Promise<void> {
        for (const [index, request] of requests.entries()) {
            const before = stream.ids.length;
            const limit = 600_000;
            void pipeline.call({ request, bytes: 0, until: limit, extensionMs: 0, limit, signal: undefined });
            await setImmediate();
            assert.equal(stream.ids.length > before, isSent, `request ${index}`);
        }
    }

    const { header } = WRITE.value;
    const remove = (key: string): Request => ({ $case: "delete", value: { header, key: Buffer.from(key) } });

    function expire(...kinds: ("leaseMs" | "afterMs")[]): Request {
        const operations = kinds.map(($case): pb.WriteOperation => {
            const expiry: pb.Expiry = { when: { $case, value: 1000n } };
            return { operation: { $case: "expire", value: { key: Buffer.from("k"), expiry } } };
        });
        return { $case: "batchWrite", value: { header, conditions: [], operations } };
    }

    await expectSent(true, [READ]);
    stream.emit("data", { replies: [{ id: 99n, response: undefined }], callsMax: 1 });
    await expectSent(true, [expire("leaseMs"), ...["lease:01", "lock:{a}:01", "consumer:{a}:members:01"].map(remove)]);
    await expectSent(false, [expire("afterMs"), expire("leaseMs", "leaseMs"), remove("lock")]);
});
