// Watches, against a node that breaks off where a test wants it to.

import assert from "node:assert/strict";
import { type TestContext, test } from "node:test";
import { AbortError, ClosedError, connect, type Watch, type WatchOptions } from "kv-client";
import { Changes } from "#internal/consumer/changes";
import type * as pb from "#internal/generated/kv/v1/kv";
import { STREAM_WATCHES_MAX } from "#internal/limits";
import { Positions } from "#internal/positions";
import { failure, Mock, NO_BYTES, stored, type Watching } from "./mock.mjs";
import { PATIENT, until } from "./support.mjs";

async function watching(t: TestContext, options?: WatchOptions) {
    const node = await Mock.start(t);
    const kv = await connect(node.address, PATIENT);
    t.after(() => kv.close());
    return { node, kv, watch: await kv.watch(options) };
}

/** Sends the changes of keys, each with its place, to a watch or to a node's latest watch. */
function tell(to: Mock | Watching | undefined, places: Record<string, bigint>, goesOn = false, value = NO_BYTES): void {
    const changes = Object.entries(places).map(([key, place]) => ({
        entry: { ...stored(key, place), value },
        deleted: false,
        place,
        previous: undefined,
    }));
    const position = goesOn ? undefined : { start: NO_BYTES, end: NO_BYTES, place: changes.at(-1)?.place ?? 0n };
    send(to, { $case: "changes", value: { changes, position, goesOn, timestamp: 0n } });
}

function send(to: Mock | Watching | undefined, response: pb.WatchResponse["response"]): void {
    const { id, stream } = (to instanceof Mock ? to.watches.at(-1) : to) ?? assert.fail("there is no such watch");
    stream.write({ watchId: id, response });
}

function streams(node: Mock): number {
    return new Set(node.watches.map(({ stream }) => stream)).size;
}

async function nextKeys(watch: Watch): Promise<string | undefined> {
    return (await watch.next()).value?.events.map(({ key }) => key).join();
}

function reached(watch: Watch): bigint | undefined {
    return Positions.load(watch.position)?.toWire()[0]?.place;
}

test("the position is that of what the caller has taken, not of what has come", async (t) => {
    const { node, watch } = await watching(t);
    tell(node, { a: 2n, b: 2n, c: 3n });
    assert.deepEqual([reached(watch), await nextKeys(watch), reached(watch)], [1n, "a,b", 2n]);
    assert.deepEqual([await nextKeys(watch), reached(watch)], ["c", 3n]);
});

test("a commit that was cut off is asked for again from its begin, and told once and whole", async (t) => {
    const { node, watch } = await watching(t);
    tell(node, { a: 2n });
    tell(node, { b: 3n }, true);
    node.watches[0]?.stream.end();
    assert.equal(await nextKeys(watch), "a");
    const next = nextKeys(watch);
    await until(() => node.watches.length === 2);
    assert.equal(node.watches[1]?.start.after[0]?.place, 2n);
    tell(node, { b: 3n }, true);
    tell(node, { c: 3n });
    assert.equal(await next, "b,c");
});

test("a position that was collected ends it with that reason", async (t) => {
    const { node, watch } = await watching(t);
    send(node, { $case: "ended", value: failure("POSITION_COLLECTED") });
    await assert.rejects(watch.next(), { name: "ServiceError", reason: "POSITION_COLLECTED" });
    assert.equal((await watch.next()).done, true);
});

test("leaving a loop over it ends its stream", async (t) => {
    const { node, watch } = await watching(t);
    tell(node, { a: 2n });
    for await (const _ of watch) {
        break;
    }
    await until(() => node.watches[0]?.stream.cancelled === true);
});

test("whoever waits is done when it is closed, and fails when its signal aborts or its client is closed", async (t) => {
    const caller = new AbortController();
    const { node, kv, watch: aborted } = await watching(t, { signal: caller.signal });
    const [closed, orphaned] = [await kv.watch(), await kv.watch()];
    const ends = [
        closed.next(),
        assert.rejects(aborted.next(), AbortError),
        assert.rejects(orphaned.next(), ClosedError),
    ];
    await closed.close();
    caller.abort();
    await until(() => node.watches.filter(({ isStopped }) => isStopped).length === 2);
    await kv.close();
    assert.deepEqual(await Promise.all(ends), [{ done: true, value: undefined }, undefined, undefined]);
});

test("a watch of a keyspace that was never read goes on at a node that is no endpoint", async (t) => {
    const [first, second] = await Promise.all([Mock.start(t), Mock.start(t)]);
    first.followers.push(second.address);
    await using kv = await connect(first.address, PATIENT);
    const next = nextKeys(await kv.keyspace("orders").watch());
    first.kill();
    await until(() => second.watches.length === 1);
    tell(second, { a: 2n });
    assert.equal(await next, "a");
});

test("a watch after a snapshot resumes by its position alone", async (t) => {
    const { node, watch } = await watching(t, { afterVersion: { at: 7n } });
    node.watches[0]?.stream.end();
    const next = nextKeys(watch);
    await until(() => node.watches.length === 2);
    tell(node, { a: 8n });
    assert.equal(await next, "a");
    const starts = node.watches.map(({ start }) => `${start.afterTimestamp} ${start.after.length}`);
    assert.deepEqual(starts, ["7 0", "0 1"]);
});

test("a consumer's position omits a commit that arrived after its poll timed out", async (t) => {
    const { node, watch } = await watching(t);
    const changes = new Changes(watch);
    const first = watch.position;
    assert.equal(await changes.poll(0), undefined);
    tell(node, { a: 2n, "consumer:{g}:part:0": 2n });
    await until(() => reached(watch) === 2n);
    assert.deepEqual(changes.position, first);
    assert.equal((await changes.poll(0))?.map(({ key }) => key).join(), "a");
    assert.deepEqual(changes.position, watch.position);
});

test("watches of all keyspaces share a stream, on which their commits may interleave", async (t) => {
    const { node, kv, watch: first } = await watching(t);
    const second = await kv.keyspace("orders").watch();
    const [one, other] = node.watches;
    tell(one, { a: 2n }, true);
    tell(other, { x: 3n }, true);
    tell(one, { b: 2n });
    tell(other, { y: 3n });
    assert.deepEqual([await nextKeys(first), await nextKeys(second), streams(node)], ["a,b", "x,y", 1]);

    tell(one, { c: 4n });
    send(one, { $case: "ended", value: failure("PERMISSION_DENIED") });
    tell(other, { z: 5n });
    assert.deepEqual([await nextKeys(second), await nextKeys(first)], ["z", "c"]);
    await assert.rejects(first.next(), { reason: "PERMISSION_DENIED" });
    await second.close();
    await until(() => other?.stream.cancelled === true);
});

test("an unread watch stops when its buffer is full, delays no other, and resumes after its buffer", async (t) => {
    const { node, kv, watch: unread } = await watching(t);
    const busy = await kv.watch();
    const [stopped, other] = node.watches;
    const large = Buffer.alloc(2 << 20);
    for (let place = 2n; place < 8n; place++) {
        tell(stopped, { [`k${place}`]: place }, false, large);
    }
    tell(other, { a: 2n });
    assert.equal(await nextKeys(busy), "a");
    await until(() => stopped?.isStopped === true);
    assert.deepEqual([reached(unread), await nextKeys(unread), await nextKeys(unread)], [1n, "k2", "k3"]);
    assert.equal(node.watches.length, 2);

    const next = nextKeys(unread);
    await until(() => node.watches.length === 3);
    assert.deepEqual([node.watches[2]?.start.after[0]?.place, streams(node)], [3n, 1]);
    tell(stopped, { late: 8n });
    tell(node, { k4: 4n });
    assert.equal(await next, "k4");
});

test("a stream on which a watch was not authenticated takes no further watch", async (t) => {
    const { node, kv, watch } = await watching(t);
    await kv.watch();
    send(node.watches[0], { $case: "ended", value: failure("UNAUTHENTICATED") });
    const next = nextKeys(watch);
    await until(() => node.watches.length === 3);
    tell(node, { a: 2n });
    assert.deepEqual([await next, streams(node)], ["a", 2]);
});

test("the watch after the most that a stream holds opens another stream", async (t) => {
    const { node, kv } = await watching(t);
    await Promise.all(Array.from({ length: STREAM_WATCHES_MAX - 1 }, () => kv.watch()));
    assert.equal(streams(node), 1);
    await kv.watch();
    assert.equal(streams(node), 2);
});
