// What the buffer of an unread watch accepts.

import assert from "node:assert/strict";
import { test } from "node:test";
import type * as pb from "#internal/generated/kv/v1/kv";
import { WatchBuffer } from "#internal/requests/watch-buffer";
import { NO_BYTES, stored } from "./mock.mjs";

function progress(start: string, place: bigint): pb.WatchChanges {
    return { changes: [], position: { start: Buffer.from(start), end: NO_BYTES, place }, goesOn: false, timestamp: 0n };
}

function commit(place: bigint, bytes: number, goesOn = false): pb.WatchChanges {
    const entry = { ...stored("k", place), value: Buffer.alloc(bytes) };
    return { ...progress("", place), changes: [{ entry, deleted: false, place, previous: undefined }], goesOn };
}

/** Lists each batch as its number of changes and its place. */
function drain(buffer: WatchBuffer): string[] {
    const taken: string[] = [];
    for (let batch = buffer.take(); batch; batch = buffer.take()) {
        taken.push(`${batch.changes.length}@${batch.position?.place}`);
    }
    return taken;
}

test("progress keeps only the latest place of each range, in order with the commits", () => {
    const buffer = new WatchBuffer({ bytes: 0 });
    buffer.add(progress("a", 1n));
    buffer.add(commit(2n, 0));
    for (let place = 3n; place <= 10_000n; place++) {
        assert.ok(buffer.add(progress(place % 2n ? "a" : "b", place)));
    }
    buffer.add(progress("a", 10_001n));
    assert.deepEqual(drain(buffer), ["0@1", "1@2", "0@10000", "0@10001"]);
});

test("a commit of any size gets through, and only as a whole", () => {
    const buffer = new WatchBuffer({ bytes: 0 });
    assert.ok([1, 2, 3].every(() => buffer.add(commit(2n, 2 << 20, true))));
    assert.deepEqual(drain(buffer), []);
    assert.deepEqual([buffer.add(commit(2n, 0)), buffer.add(commit(3n, 0))], [true, false]);
    assert.deepEqual(drain(buffer), ["4@2"]);
});

test("a burst of small commits fits, although their overhead exceeds the limit of a watch", () => {
    const memory = { bytes: 0 };
    const buffer = new WatchBuffer(memory);
    for (let place = 1n; place <= 20_000n; place++) {
        assert.ok(buffer.add(commit(place, 100)));
    }
    assert.deepEqual([drain(buffer).length, memory.bytes], [20_000, 0]);
});

test("many unread watches share a limit, and return their memory", () => {
    const memory = { bytes: 0 };
    const buffers = Array.from({ length: 200 }, () => new WatchBuffer(memory));
    const message = commit(2n, 8 << 10);
    for (const buffer of buffers) {
        while (buffer.add(message)) {
            assert.ok(memory.bytes < 72 << 20);
        }
    }
    assert.equal(drain(buffers.pop() ?? assert.fail()).length, 4);
    for (const buffer of buffers) {
        buffer.clear();
    }
    assert.equal(memory.bytes, 0);
});
