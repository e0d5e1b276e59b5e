// Calls that are cancelled, share a stream, or are given what they cannot take.

import assert from "node:assert/strict";
import { getEventListeners } from "node:events";
import { test } from "node:test";
import { AbortError, type ConnectOptions, connect, DeadlineError, InvalidRequestError } from "kv-client";
import { isLoopback } from "#internal/address";
import { Mock } from "./mock.mjs";
import { deadAddress, fake, PATIENT } from "./support.mjs";

/** What JavaScript can give, and TypeScript would not let through. */
function untyped(value: unknown): never {
    return value as never;
}

function naming(text: RegExp): (error: unknown) => boolean {
    return (error) =>
        error instanceof InvalidRequestError && error.outcome === "NOT_APPLIED" && text.test(error.message);
}

test("a write that is aborted after it was sent has an unknown outcome, and frees its sequence", async (t) => {
    const { kv, tell, sent } = await fake(t);
    await tell("reply n1 hold");
    const caller = new AbortController();
    const put = kv.put("a", "1", { signal: caller.signal });
    await sent(1);
    caller.abort("enough");
    await assert.rejects(put, { name: "AbortError", reason: "CANCELLED", outcome: "UNKNOWN", cause: "enough" });
    await kv.put("a", "2");
    assert.deepEqual(await sent(1), ["send n1 put shard=10 epoch=1 client=0 seq=2"]);
});

test("a write that is aborted before it was written is not applied, and never sent", async (t) => {
    const { kv, sent } = await fake(t);
    const caller = new AbortController();
    const puts = [kv.put("a", "1", { signal: caller.signal }), kv.put("a", "2", { signal: AbortSignal.abort() })];
    caller.abort();
    await Promise.all(puts.map((put) => assert.rejects(put, { reason: "CANCELLED", outcome: "NOT_APPLIED" })));
    assert.equal(await kv.get("a"), undefined);
    assert.deepEqual(await sent(1), ["send n1 get shard=10 epoch=1"]);
});

test("an outcome that was unknown once stays so, whatever later attempts are told", async (t) => {
    const { kv, tell } = await fake(t);
    await tell("reply n1 outcome_unknown");
    await tell("reply n1 invalid");
    await assert.rejects(kv.put("a", "1"), { reason: "INVALID_REQUEST", outcome: "UNKNOWN", attempts: 2 });
});

test("a call whose time is up says who was asked", async (t) => {
    const { kv, tell, endpoints } = await fake(t);
    await tell("reply n1 hold");
    const isNamed = (error: unknown) => error instanceof DeadlineError && error.message.includes(endpoints.join());
    await assert.rejects(kv.get("a", { timeoutMs: 200 }), isNamed);
});

test("many calls share one listener of their signal, and leave none", async (t) => {
    const { kv } = await fake(t);
    const { signal } = new AbortController();
    const puts = Array.from({ length: 100 }, (_, number) => kv.put(`k${number}`, "v", { signal }));
    assert.equal(getEventListeners(signal, "abort").length, 1);
    await Promise.all(puts);
    assert.equal(getEventListeners(signal, "abort").length, 0);
});

test("answers find their callers in whatever order they come", async (t) => {
    const { kv, tell } = await fake(t, "2 shards=4");
    const keys = Array.from({ length: 5000 }, (_, number) => `k${number}`);
    await tell("reverse");
    await Promise.all(keys.map((key) => kv.put(key, key)));
    assert.deepEqual(await Promise.all(keys.map(async (key) => (await kv.get(key))?.value.toString())), keys);
});

test("calls that wait together share a message, and a write says what was seen before it", async (t) => {
    const node = await Mock.start(t);
    await using kv = await connect(node.address, PATIENT);
    await Promise.all([kv.put("a", "1"), kv.put("b", "2"), kv.put("c", "3")]);
    await kv.put("d", "4");
    const seen = node.messages.map((calls) => calls.map(({ value }) => value.header?.seenTimestamp));
    assert.deepEqual(seen, [[0n, 0n, 0n], [77n]]);
});

test("a reply to another question is an error of unknown outcome", async (t) => {
    const node = await Mock.start(t);
    await using kv = await connect(node.address, PATIENT);
    await assert.rejects(kv.delete("a"), { name: "ServiceError", reason: "", outcome: "UNKNOWN" });
});

test("bytes that the caller changes after the call are written as they were", async (t) => {
    const { kv } = await fake(t);
    const value = new Uint8Array([0, 1, 255, 3]).subarray(1);
    const put = kv.put("schlüssel", value);
    value.fill(9);
    const version = await put;
    assert.deepEqual(await kv.get("schlüssel"), {
        key: Buffer.from("schlüssel"),
        value: Buffer.from([1, 255, 3]),
        version,
    });
});

test("a scan reads only what is consumed, and ends by its signal", async (t) => {
    const { kv, sent } = await fake(t);
    await kv.batch({ operations: ["a", "b", "c", "d"].map((key) => ({ put: `{t}${key}`, value: "" })) });
    await sent(1);
    const caller = new AbortController();
    const entries = kv.scan({ prefix: "{t}", pageSize: 2, signal: caller.signal })[Symbol.asyncIterator]();
    assert.equal((await entries.next()).value?.key.toString(), "{t}a");
    caller.abort();
    await assert.rejects(entries.next(), AbortError);
    await kv.get("a");
    assert.deepEqual(
        (await sent(2)).map((line) => line.split(" ")[2]),
        ["scan", "get"],
    );
});

test("a page that was read ahead and fails after the caller has left is nobody's unhandled rejection", async (t) => {
    const { kv, tell, sent } = await fake(t, "2 shards=2");
    // One in each shard.
    await Promise.all([kv.put("a", "1"), kv.put("b", "2")]);
    await sent(2);
    await tell("reply n2 invalid");
    for await (const { key } of kv.scan()) {
        assert.equal(key.toString(), "b");
        break;
    }
    await sent(2);
    assert.ok(await kv.get("a"));
});

test("bad arguments are named, and break the stream of nobody", async (t) => {
    const { kv, sent } = await fake(t);
    const large = Buffer.alloc(1 << 20);
    const nine = Array.from({ length: 9 }, (_, number) => `k${number}`);
    const faults: [() => Promise<unknown>, RegExp][] = [
        [() => kv.get(untyped(null)), /key: must be a string or a Uint8Array, is null/],
        [() => kv.get(""), /key: is empty/],
        [() => kv.get("ä".repeat(2049)), /key: holds 4098 bytes, at most 4096/],
        [() => kv.get("a", { timeoutMs: 0 }), /timeoutMs: .* is 0/],
        [() => kv.get("a", { timeoutMs: Number.NaN }), /timeoutMs: .* is NaN/],
        [() => kv.get("a", { signal: untyped({}) }), /signal/],
        [() => kv.get("a", { read: untyped("stale") }), /read.mode/],
        [() => kv.get("a", { read: { mode: "snapshot", at: -1n } }), /read.at/],
        [() => kv.getMany(untyped("ab")), /keys: must be an array/],
        [() => kv.put("a", untyped(7)), /value: .* is of type number/],
        [() => kv.put("a", Buffer.alloc(9 << 20)), /value: holds 9437184 bytes, at most 1048576/],
        [() => kv.put("a", "v", { ttlMs: -1 }), /ttlMs/],
        [() => kv.put("a", "v", { ttlMs: 1, lease: 1n }), /ttlMs: cannot be combined/],
        [() => kv.put("a", "v", { lease: 1n << 64n }), /lease/],
        [() => kv.expire("a", untyped(undefined)), /ttlMs/],
        [() => kv.compareAndSet({ key: "a", version: untyped(7) }, "v"), /condition.version: must be a bigint/],
        ...["", "07", "0x7", "-7", " 7", "7n", String(2n ** 64n)].map((version): (typeof faults)[number] => [
            () => kv.compareAndSet({ key: "a", version }, "v"),
            /condition.version: .* or its decimal text/,
        ]),
        [() => kv.scanPage({ cursor: "A".repeat(9 << 20) }), /cursor/],
        [() => kv.scanPage({ cursor: untyped(["AA"]) }), /cursor/],
        [() => kv.compareAndSet(untyped({ key: "a" }), "v"), /exactly one of/],
        [() => kv.compareAndSet({ key: "a", exists: true }, untyped(undefined)), /value/],
        [() => kv.batch({ operations: [] }), /at least one/],
        [() => kv.batch({ conditions: new Array(1), operations: [{ delete: "a" }] }), /conditions\[0\]/],
        [() => kv.batch({ operations: [untyped({ key: "a" })] }), /operations\[0\]/],
        [() => kv.batch({ operations: nine.map((put) => ({ put, value: large })) }), /operations: hold/],
        [
            () => kv.batch({ conditions: nine.map((key) => ({ key, value: large })), operations: [] }),
            /conditions: hold/,
        ],
        [async () => kv.scan({ prefix: "a", start: "b" }), /prefix: cannot be combined/],
        [async () => kv.scan({ pageSize: 10_001 }), /pageSize/],
        [() => kv.watch({ after: Buffer.from("elsewhere") }), /after/],
        [() => kv.transaction(untyped(undefined)), /function/],
        [() => kv.lease(0), /ttlMs/],
        [() => kv.lock(""), /name/],
        [() => kv.lock("a", { mode: { among: 0 } }), /mode.among/],
        [() => kv.tryLock("a", { waitMs: -1 }), /waitMs/],
    ];
    await Promise.all([kv.put("a", "1"), ...faults.map(([call, text]) => assert.rejects(call, naming(text)))]);
    assert.deepEqual(await sent(1), ["send n1 put shard=10 epoch=1 client=0 seq=1"]);
});

test("bad endpoints and options say what to write instead, and repeat no secret", async (t) => {
    const dead = await deadAddress(t);
    const faults: [string | string[], ConnectOptions, RegExp][] = [
        [[], {}, /at least one/],
        [" , ", {}, /at least one/],
        [untyped(undefined), {}, /host:port/],
        [`http://${dead}`, {}, /is a URL: write 127.0.0.1:\d+$/],
        [`https://${dead}/v1`, {}, /is a URL: write 127.0.0.1:\d+, and set the option tls/],
        ["localhost", {}, /has no port: write localhost:7001/],
        ["127.0.0.1:70000", {}, /no port in the range 1 to 65535/],
        ["::1:70000", {}, /brackets/],
        [`${dead} ${dead}`, {}, /by commas/],
        [`ann:secret@${dead}`, {}, /^(?!.*secret).*names a user/],
        [dead, { timeoutMs: -1 }, /timeoutMs/],
        [dead, { bearer: "secret\nkey" }, /^(?!.*secret).*bearer/],
        [dead, { user: "ann" }, /must be set together with a password/],
        [dead, { tls: { ca: "ca.pem" } }, /not its name/],
        [dead, { tls: { cert: "secret", key: "secret" } }, /^(?!.*secret).*tls.cert/],
    ];
    for (const [endpoints, options, text] of faults) {
        await assert.rejects(connect(endpoints, options), naming(text));
    }
});

test("only loopback counts as safe for a secret without TLS", () => {
    assert.ok(["localhost:1", "127.0.0.9:1", "[::1]:1"].every(isLoopback));
    assert.ok(!["127.example:1", "localhost.example:1", "192.0.2.1:1", "[2001:db8::1]:1"].some(isLoopback));
});
