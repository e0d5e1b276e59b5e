// Watches, against a node that breaks off where a test wants it to.

import assert from "node:assert/strict";
import { type TestContext, test } from "node:test";
import { AbortError, ClosedError, connect, type Watch, type WatchOptions } from "kv-client";
import { Changes } from "#internal/consumer/changes";
import { Positions } from "#internal/positions";
import { failure, Mock, NO_BYTES, stored } from "./mock.mjs";
import { PATIENT, until } from "./support.mjs";

async function watching(t: TestContext, options?: WatchOptions) {
    const node = await Mock.start(t);
    const kv = await connect(node.address, PATIENT);
    t.after(() => kv.close());
    return { node, kv, watch: await kv.watch(options) };
}

/** Has the latest stream tell of keys, each with its place. */
function tell(node: Mock, places: Record<string, bigint>, goesOn = false): void {
    const changes = Object.entries(places).map(([key, place]) => ({
        entry: stored(key, place),
        deleted: false,
        place,
        previous: undefined,
    }));
    const position = goesOn ? undefined : { start: NO_BYTES, end: NO_BYTES, place: changes.at(-1)?.place ?? 0n };
    const value = { changes, position, goesOn, timestamp: 0n };
    node.watches.at(-1)?.stream.write({ watchId: 1n, response: { $case: "changes", value } });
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
    node.watches[0]?.stream.write({ watchId: 1n, response: { $case: "ended", value: failure("POSITION_COLLECTED") } });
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
    await until(() => node.watches.filter(({ stream }) => stream.cancelled).length === 2);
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
