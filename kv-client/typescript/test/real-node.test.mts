// Against one real node: the JSON form of results, and the parts of consumers and elections that the driver lacks.

import assert from "node:assert/strict";
import { test } from "node:test";
import { AbortError, ClosedError, type Consumer, connect, type Delivery } from "kv-client";
import { ADDRESS, kv } from "./real-node.mjs";
import { PATIENT, until } from "./support.mjs";

const ttlMs = PATIENT.timeoutMs;

function join(name: string, client = kv): Promise<Consumer> {
    return client.consumer(name, { prefix: `${name}/`, partitions: 1, ttlMs, owner: "tester" });
}

async function receive(consumer: Consumer, values: string): Promise<Delivery> {
    const delivery = await consumer.receive({ signal: AbortSignal.timeout(PATIENT.timeoutMs) });
    assert.ok(delivery);
    assert.equal(delivery.events.map(({ value }) => value).join(), values);
    return delivery;
}

// Runs first, because an earlier snapshot would keep later timestamps readable.
test("a release ends only its own snapshot", async () => {
    const first = await kv.snapshot({ keepMs: 3_600_000 });
    const second = await kv.snapshot({ keepMs: 3_600_000 });
    await kv.put("pinned", "new");
    await first.release();
    await assert.rejects(kv.get("pinned", { read: first }));
    assert.equal(await kv.get("pinned", { read: second }), undefined);
});

test("every result has a JSON form, in which 64-bit numbers are decimal text", async () => {
    await using watch = await kv.watch({ prefix: "json/" });
    await using consumer = await join("json");
    await using lease = await kv.lease(ttlMs);
    await using lock = await kv.lock("json", { ttlMs });
    const key = "json/{é}";
    const version = await kv.put(key, Buffer.from([255]));
    assert.equal(JSON.stringify(await kv.get(key)), `{"key":"${key}","valueBase64":"/w==","version":"${version}"}`);
    const results = [
        lease,
        lock,
        lock.guard,
        await watch.next(),
        await consumer.receive(),
        await kv.consumerState("json"),
        await kv.claims("json"),
        await kv.election("json").leader(),
        await kv.snapshot(),
        await kv.getMany([key]),
        await kv.scan({ prefix: key }).toArray(),
        await kv.transactionWithVersion(async (tx) => [await tx.get(key), await tx.scan({ prefix: key })]),
        await kv.compareAndSet({ key, exists: false }, ""),
        await kv.compareAndSet({ key, exists: true }, ""),
        await kv.batch({ conditions: [{ key, exists: false }], operations: [{ delete: key }] }),
        await kv.batch({ operations: [{ delete: key }] }),
        await kv.delete(key),
    ];
    for (const result of results) {
        assert.match(JSON.stringify(result), /"(version|token|id|at)":"\d+"/);
    }
});

test("changes are redelivered until they commit with the caller's writes", async () => {
    await using consumer = await join("atomic");
    await kv.put("atomic/a", "1");
    for await (const { isHeld } of consumer) {
        assert.ok(isHeld);
        break;
    }
    const failing = await receive(consumer, "1");
    await assert.rejects(
        failing.transaction(() => assert.fail("own")),
        /own/,
    );
    const delivery = await receive(consumer, "1");
    const operations = [{ put: "out", value: "1" }];
    assert.ok(!(await delivery.acknowledge({ conditions: [{ key: "out", exists: true }], operations })).applied);
    await assert.rejects(delivery.acknowledge({ operations: [{ add: "stock", delta: -1, min: 0 }] }), {
        reason: "OUT_OF_BOUNDS",
    });
    assert.ok((await delivery.acknowledge({ operations })).applied);
    await assert.rejects(
        delivery.transaction((tx) => tx.put("out", "twice")),
        { reason: "REFUSED" },
    );
    await kv.put("atomic/a", "2");
    const out = await (await receive(consumer, "2")).transaction((tx) => tx.get("out"));
    assert.equal(String(out?.value), "1");
    await kv.put("atomic/a", "3");
    await receive(consumer, "3");
});

test("a group is listed, inspected, reset and deleted", async () => {
    await using consumer = await join("admin");
    const version = await kv.put("admin/a", "1");
    const delivery = await receive(consumer, "1");
    assert.deepEqual((await kv.consumers())[0], { name: "admin", prefix: Buffer.from("admin/"), partitions: 1 });
    await until(async () => {
        const partition = (await kv.consumerState("admin"))?.partitions[0];
        return partition?.reader?.owner === "tester" && partition.waiting === version;
    });
    await assert.rejects(kv.deleteConsumer("admin"), /has members/);
    assert.ok(await kv.resetConsumer("admin"));
    await assert.rejects(delivery.acknowledge(), /was reset/);
    await kv.put("admin/a", "2");
    await receive(consumer, "2");
    await consumer.leave();
    assert.ok(await kv.deleteConsumer("admin"));
    assert.deepEqual(await kv.scan({ prefix: "consumer:{admin}" }).toArray(), []);
    assert.equal(await kv.consumerState("admin"), undefined);
});

test("a member rejoins after its membership expired, and fails when its client closes", async () => {
    await using own = await connect(ADDRESS, PATIENT);
    await using consumer = await join("expired", own);
    const members = kv.scan({ prefix: "consumer:{expired}:members:" });
    await kv.batch({ operations: (await members.toArray()).map(({ key }) => ({ delete: key })) });
    await until(async () => (await members.toArray()).length === 1);
    await kv.put("expired/a", "1");
    await receive(consumer, "1");
    await Promise.all([assert.rejects(consumer.receive(), ClosedError), own.close()]);
});

test("closing an observer ends its loop, and aborting fails it", async () => {
    const election = kv.election("scheduler");
    await using term = await election.campaign("a", { ttlMs });
    const aborting = new AbortController();
    const closed = election.observe();
    const aborted = election.observe({ signal: aborting.signal });
    for (const observer of [closed, aborted]) {
        assert.deepEqual((await observer.next()).value, { value: "a", token: term.token });
    }
    const [last] = await Promise.all([closed.next(), closed.close()]);
    assert.ok(last.done);
    await Promise.all([assert.rejects(aborted.next(), AbortError), aborting.abort()]);
});

test("a version is accepted in its JSON form", async () => {
    await kv.put("text", "1");
    const { version }: { version: string } = JSON.parse(JSON.stringify(await kv.get("text")));
    const read = JSON.parse(JSON.stringify(await kv.snapshot()));
    await using watch = await kv.watch({ key: "text", afterVersion: read });
    await kv.transaction((tx) => tx.require({ key: "text", version }));
    assert.ok((await kv.compareAndSet({ key: "text", version }, "2")).applied);
    assert.ok(!(await kv.batch({ conditions: [{ key: "text", version }], operations: [{ delete: "text" }] })).applied);
    assert.equal(String((await kv.get("text", { read }))?.value), "1");
    assert.equal(String((await watch.next()).value?.events[0]?.value), "2");
});

test("released deliveries are counted and return ever later, until the position moves", async () => {
    await using consumer = await join("failing");
    await kv.put("failing/a", "1");
    let delivery = await receive(consumer, "1");
    for (const [index, delayMs] of [100, 200, 400].entries()) {
        assert.equal(delivery.attempt, index + 1);
        const releasedAt = performance.now();
        delivery.release();
        delivery = await receive(consumer, "1");
        assert.ok(performance.now() - releasedAt >= delayMs);
    }
    await delivery.transaction((tx) => tx.add("failures", delivery.attempt));
    await kv.put("failing/a", "2");
    assert.equal((await receive(consumer, "2")).attempt, 1);
});

test("pages list a hash keyspace once, from any client", async () => {
    const users = Array.from({ length: 95 }, (_, number) => `paged:${number}`).sort();
    await kv.batch({ operations: users.map((put) => ({ put, value: "" })) });
    await using other = await connect(ADDRESS, PATIENT);
    const pages: string[][] = [];
    let cursor: string | undefined;
    do {
        const page = await (pages.length % 2 ? kv : other).scanPage({ prefix: "paged:", limit: 10, cursor });
        pages.push(page.entries.map(({ key }) => key.toString()));
        cursor = JSON.parse(JSON.stringify(page)).cursor;
    } while (cursor);
    assert.deepEqual(pages.flat().sort(), users);
    assert.equal(pages.length, 10);
    const first = await kv.scanPage({ prefix: "paged:", limit: 1, cursor: null });
    await assert.rejects(kv.scanPage({ prefix: "other:", cursor: first.cursor }), { reason: "CURSOR_MISMATCH" });
});

test("one client holds 10,000 watches, and those that are unread delay no other", async () => {
    const inboxes = Array.from({ length: 10_000 }, (_, user) => `inbox:${user}`);
    await using own = await connect(ADDRESS, PATIENT);
    const watches = await Promise.all(inboxes.map((key) => own.watch({ key })));
    const unread = await Promise.all([1, 2, 3].map(() => own.watch({ key: "flood" })));
    const versions: bigint[] = [];
    while (versions.length < 24) {
        versions.push(await own.put("flood", Buffer.alloc(512 << 10)));
    }
    for (let first = 0; first < inboxes.length; first += 2500) {
        await own.batch({ operations: inboxes.slice(first, first + 2500).map((put) => ({ put, value: put })) });
    }
    for (const [user, watch] of watches.entries()) {
        assert.equal(String((await watch.next()).value?.events[0]?.value), inboxes[user]);
    }
    for (const watch of unread) {
        for (const version of versions) {
            assert.equal((await watch.next()).value?.events[0]?.version, version);
        }
    }
});
