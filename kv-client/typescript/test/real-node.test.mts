// Against one real node: the JSON form of results, and the parts of consumers and elections that the driver lacks.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { dirname } from "node:path";
import { after, before, test } from "node:test";
import { AbortError, type Client, ClosedError, type Consumer, connect, type Delivery } from "kv-client";
import { PATIENT, until, variable } from "./support.mjs";

/** Differs between concurrent runs. */
const HOST = `127.73.${(process.pid >> 8) & 255}.${process.pid & 255}`;
const ADDRESS = `${HOST}:17001`;
const ttlMs = PATIENT.timeoutMs;

const data = mkdtempSync(`${tmpdir()}/kv-`);
const flags = ["--bootstrap", `--listen=${ADDRESS}`, `--http-listen=${HOST}:17101`, "--memory-budget=512MiB"];
const program = `${dirname(variable("KV_SPEC"))}/kv-node`;
const node = spawn(program, [`--data-dir=${data}`, ...flags], { env: {}, stdio: "ignore" });
const exited = once(node, "exit");
let kv: Client;

before(async () => {
    const isReady = async (): Promise<boolean> => {
        kv ??= await connect(ADDRESS, PATIENT);
        return (await kv.put("ready", "")) > 0n;
    };
    await until(() => isReady().catch(() => false));
});

after(async () => {
    await kv?.close();
    node.kill("SIGKILL");
    await exited;
    rmSync(data, { recursive: true });
});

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
