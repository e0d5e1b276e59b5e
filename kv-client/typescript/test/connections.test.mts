// Connecting, logging in, and closing, after which nothing is left.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { createRequire } from "node:module";
import { test } from "node:test";
import { setTimeout } from "node:timers/promises";
import { inspect, promisify } from "node:util";
import { Metadata, status } from "@grpc/grpc-js";
import { ClosedError, connect, KvError } from "kv-client";
import { Channel } from "#internal/connection/channel";
import { unreachable } from "#internal/failure";
import { failure, Mock } from "./mock.mjs";
import { deadAddress, fake, mute, PATIENT, until } from "./support.mjs";

test("import and require give the same classes", () => {
    assert.equal(createRequire(import.meta.url)("kv-client").KvError, KvError);
});

test("where nothing listens, each endpoint is named with its cause", async (t) => {
    const dead = [await deadAddress(t), await deadAddress(t)];
    const message = new RegExp(dead.map((address) => `(?=.*${RegExp.escape(address)}: connect ECONNREFUSED)`).join(""));
    await assert.rejects(connect(dead, PATIENT), { name: "UnreachableError", reason: "UNREACHABLE", message });
});

test("a node of another cluster than was meant is refused", async (t) => {
    const node = await Mock.start(t, "theirs");
    await assert.rejects(connect(node.address, { ...PATIENT, clusterId: "ours" }), { reason: "CLUSTER_MISMATCH" });
});

test("a connect that is aborted takes its socket along, though the node never answers", async (t) => {
    const { address, sockets } = await mute(t);
    const caller = new AbortController();
    const connecting = connect(address, { ...PATIENT, signal: caller.signal });
    await until(() => sockets.length > 0);
    caller.abort();
    await assert.rejects(connecting, { reason: "CANCELLED" });
    await until(() => sockets.every((socket) => socket.readableEnded || socket.destroyed));
});

test("a connect that has failed does not connect again later", async (t) => {
    const { address, sockets } = await mute(t, (socket) => socket.resetAndDestroy());
    await assert.rejects(connect(address, { ...PATIENT, tls: true }), { reason: "UNREACHABLE", message: /TLS/ });
    const before = sockets.length;
    // What must not happen cannot be waited for: grpc-js would do it within 1.2 s.
    await setTimeout(1500);
    assert.equal(sockets.length, before);
});

test("close fails what is under way by what may have become of it, and all that comes later", async (t) => {
    const { kv, tell, sent } = await fake(t);
    await tell("reply n1 hold");
    const held = assert.rejects(kv.put("a", "1"), { reason: "CLOSED", outcome: "UNKNOWN" });
    const waiting = assert.rejects(
        kv.transaction(() => new Promise(() => undefined)),
        ClosedError,
    );
    await sent(1);
    const unsent = assert.rejects(kv.put("a", "2"), { reason: "CLOSED", outcome: "NOT_APPLIED" });
    await Promise.all([kv.close(), kv.close(), held, waiting, unsent]);
    const later = [
        kv.get("a"),
        kv.getMany([]),
        kv.scan().toArray(),
        kv.watch(),
        kv.lock("a"),
        kv.keyspace("k").get("a"),
    ];
    await Promise.all(later.map((call) => assert.rejects(call, ClosedError)));
});

test("a program ends by itself once it has closed its client, whatever it had begun", async (t) => {
    const [{ endpoints, tell }, watched, silent] = await Promise.all([fake(t), Mock.start(t), mute(t)]);
    await tell("reply n1 hold");
    const program = `${import.meta.dirname}/untidy.mjs`;
    const given = [program, `${endpoints},${silent.address}`, watched.address, silent.address];
    assert.deepEqual(await promisify(execFile)(process.execPath, given, { timeout: 60_000 }), {
        stdout: "",
        stderr: "",
    });
});

test("a token that is refused is replaced by another login, and no secret shows", async (t) => {
    const node = await Mock.start(t);
    const serve = node.answer;
    await using kv = await connect(node.address, { ...PATIENT, user: "ann", password: "secret" });
    await kv.put("a", "1");
    assert.equal(node.logins, 1);
    node.answer = (request, said) =>
        said === "Bearer token1" ? { $case: "failure", value: failure("UNAUTHENTICATED") } : serve(request, said);
    // A token that was given a moment ago is not replaced: another would fare no better.
    await until(() =>
        kv.put("a", "2").then(Boolean, (error) => error.reason !== "UNAUTHENTICATED" && assert.fail(error)),
    );
    assert.equal(node.logins, 2);
    assert.doesNotMatch(inspect(kv, { depth: null, showHidden: true }), /secret|token/);
});

test("the only node gets more time for its routes than one of several", async (t) => {
    const node = await Mock.start(t);
    node.routesMs = 1200;
    await using kv = await connect(node.address, PATIENT);
    assert.equal(kv.clusterId, "mock");
});

test("a port that speaks another protocol is suspected of that", async (t) => {
    const { address } = await mute(t, (socket) => socket.end("-ERR Protocol error: expected '*'\r\n"));
    await assert.rejects(connect(address, PATIENT), {
        reason: "UNREACHABLE",
        message: /TLS.*gRPC port, not its Redis port/,
    });
});

test("a certificate of another authority is told as a node that is not trusted", async (t) => {
    const address = await deadAddress(t);
    const channel = new Channel(address, { tls: undefined, pingTimeoutMs: 1000 });
    t.after(() => channel.close());
    for (const details of ["self-signed certificate in certificate chain", "unable to verify the first certificate"]) {
        const advice = channel.advice({ code: status.UNAVAILABLE, details, metadata: new Metadata() });
        const { message } = unreachable(address, details + advice);
        assert.match(message, /not trusted: give the cluster's CA/);
        assert.doesNotMatch(message, /cannot connect/);
    }
});
