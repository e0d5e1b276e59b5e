// Token files and providers, against a node that refuses revoked tokens.

import assert from "node:assert/strict";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { type TestContext, test } from "node:test";
import { inspect } from "node:util";
import { type Client, type ConnectOptions, connect } from "kv-client";
import { failure, Mock } from "./mock.mjs";
import { PATIENT, until } from "./support.mjs";

interface Guard {
    readonly node: Mock;
    /** Tokens are `tN`, and those up to this are refused. */
    revoked: number;
    /** The token and the sequence of each attempt. */
    readonly puts: string[];
    open(options: ConnectOptions): Promise<Client>;
}

async function guarded(t: TestContext): Promise<Guard> {
    const node = await Mock.start(t);
    const serve = node.answer;
    const open = async (options: ConnectOptions): Promise<Client> => {
        const kv = await connect(node.address, { ...PATIENT, ...options });
        t.after(() => kv.close());
        return kv;
    };
    const guard: Guard = { node, revoked: 0, puts: [], open };
    node.answer = (request, authorization) => {
        const token = authorization.replace("Bearer ", "");
        guard.puts.push(`${token} ${request.value.header?.session?.sequence}`);
        const isRevoked = Number(token.slice(1)) <= guard.revoked;
        return isRevoked ? { $case: "failure", value: failure("UNAUTHENTICATED") } : serve(request, authorization);
    };
    return guard;
}

/** Returns a function that moves the client's clock forward. */
function clock(t: TestContext): (ms: number) => void {
    const now = performance.now.bind(performance);
    let ahead = 0;
    t.mock.method(performance, "now", () => now() + ahead);
    return (ms) => {
        ahead += ms;
    };
}

test("a refused write is repeated under its number, and only with a different token", async (t) => {
    const [guard, directory] = [await guarded(t), mkdtempSync(join(tmpdir(), "kv-test-"))];
    t.after(() => rmSync(directory, { recursive: true }));
    const tokenFile = join(directory, "token");
    writeFileSync(tokenFile, "\ufeff t1\r\n");
    const kv = await guard.open({ tokenFile });
    guard.revoked = 1;
    await assert.rejects(kv.put("k", "v"), { reason: "UNAUTHENTICATED", message: /has no other token/ });
    writeFileSync(tokenFile, "t2");
    await kv.put("k", "v");
    assert.deepEqual(guard.puts, ["t1 1", "t1 2", "t2 2"]);
    assert.doesNotMatch(inspect(kv, { depth: null, showHidden: true }), /\bt2\b/);
});

test("refused calls share one load, and ever new invalid tokens end in the refusal", async (t) => {
    const guard = await guarded(t);
    let issued = 0;
    const kv = await guard.open({ tokenProvider: async () => `t${++issued}` });
    for (guard.revoked = 1; guard.revoked <= 5; guard.revoked++) {
        await Promise.all([..."abcdefgh"].map((key) => kv.put(key, "v")));
    }
    assert.equal(issued, 6);
    guard.revoked = 1000;
    guard.puts.length = 0;
    await assert.rejects(kv.put("k", "v"), { reason: "UNAUTHENTICATED", outcome: "NOT_APPLIED" });
    assert.equal(guard.puts.length, 4);
});

test("a stale token is replaced in the background, and a watch keeps its connection", async (t) => {
    const [guard, pass] = [await guarded(t), clock(t)];
    let token = "t1";
    const kv = await guard.open({ tokenProvider: () => token });
    await using _watch = await kv.watch();
    token = "t2";
    pass(11_000);
    await until(async () => {
        await kv.put("k", "v");
        return guard.puts.at(-1)?.startsWith("t2") === true;
    });
    assert.deepEqual(
        guard.node.watches.map(({ stream }) => stream.cancelled),
        [false],
    );
});

test("a provider that fails or hangs leaves the previous token, and is aborted when the client closes", async (t) => {
    const [guard, pass] = [await guarded(t), clock(t)];
    const signals: AbortSignal[] = [];
    const kv = await guard.open({
        tokenProvider(signal) {
            if (signals.push(signal) === 2) {
                throw new Error("cannot exchange t1", { cause: new Error("refused") });
            }
            return signals.length === 1 ? "t1" : new Promise(() => undefined);
        },
    });
    guard.revoked = 1;
    const message = /cannot load the token from the token provider: cannot exchange \[token\]: refused/;
    await assert.rejects(kv.put("k", "v"), { reason: "UNAUTHENTICATED", message });
    guard.revoked = 0;
    pass(11_000);
    await kv.put("k", "v");
    await kv.close();
    assert.equal(signals[2]?.aborted, true);
});

test("connect names a provider that fails or hangs, and options that cannot work", async (t) => {
    const { open } = await guarded(t);
    const cases: [ConnectOptions, string, RegExp][] = [
        [{ tokenProvider: () => Promise.reject(new Error("vault is sealed")) }, "UNAUTHENTICATED", /vault is sealed/],
        [{ tokenProvider: () => new Promise(() => undefined), timeoutMs: 50 }, "UNAUTHENTICATED", /has not returned/],
        [{ tokenProvider: () => undefined as never }, "UNAUTHENTICATED", /must be a string, is of type undefined/],
        [{ tokenProvider: "t1" as never }, "INVALID_REQUEST", /tokenProvider: must be a function/],
        [{ tokenFile: "" }, "INVALID_REQUEST", /tokenFile: must be a path/],
        [{ bearer: "t1", tokenFile: "token" }, "INVALID_REQUEST", /tokenFile: cannot be combined with bearer/],
    ];
    for (const [options, reason, message] of cases) {
        await assert.rejects(open(options), { reason, message });
    }
});
