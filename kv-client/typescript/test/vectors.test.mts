// The pure parts decide as those of the Rust client do: kv-client/spec/vectors.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";
import { type KeyPart, keyPrefix, key as orderedKey, splitKey } from "kv-client";
import { Budget } from "#internal/budget";
import { readClaims } from "#internal/claims";
import { Circuit } from "#internal/connection/circuit";
import { nextSetupTimeoutMs, nextTimeoutMs, silenceCheckDelayMs, sizeAllowanceMs } from "#internal/connection/timeouts";
import { deliverable } from "#internal/consumer/group";
import { redeliveryDelayMs } from "#internal/consumer/partition";
import { ErrorResponse, Silence, type SilenceKind } from "#internal/failure";
import * as pb from "#internal/generated/kv/v1/kv";
import { Glob } from "#internal/glob";
import { encode, slotOf } from "#internal/keys";
import { Positions } from "#internal/positions";
import { toCursor } from "#internal/requests/scan";
import { decide } from "#internal/retry";
import { Lane, type Write } from "#internal/session";
import { variable } from "./support.mjs";

function cases<T>(name: string): T[] {
    const all: T[] = JSON.parse(readFileSync(join(variable("KV_VECTORS"), `${name}.json`), "utf8"));
    assert.ok(all.length > 0);
    return all;
}

function binary(hex: string): string {
    return Buffer.from(hex, "hex").toString("latin1");
}

function errorResponse(hex: string): ErrorResponse {
    return ErrorResponse.read(pb.Failure.decode(Buffer.from(hex, "hex")));
}

test("keys have their slots and are encoded", () => {
    type Case = { key: string; keyspace_id: number; slot: number; hashed: string; ranged: string };
    for (const { key, keyspace_id: keyspaceId, slot, hashed, ranged } of cases<Case>("keys")) {
        assert.equal(slotOf(binary(key)), slot, key);
        assert.equal(encode({ keyspaceId, isHashed: true }, binary(key)), binary(hashed), key);
        assert.equal(encode({ keyspaceId, isHashed: false }, binary(key)), binary(ranged), key);
    }
});

test("patterns match the same keys", () => {
    type Case = { pattern: string; matching: string[]; others: string[] };
    for (const { pattern, matching, others } of cases<Case>("patterns")) {
        const glob = new Glob(binary(pattern));
        const found = [...matching, ...others].filter((key) => glob.matches(binary(key)));
        assert.deepEqual(found, matching, pattern);
    }
});

test("failures say their reason, their outcome and where to retry", () => {
    for (const { failure, ...expected } of cases<{ failure: string }>("errors")) {
        const { reason, outcome, retry, retryAfterMs } = errorResponse(failure);
        assert.deepEqual({ reason, outcome, retry, retry_after_ms: retryAfterMs ?? null }, expected, failure);
    }
});

test("a failed attempt is met as in every client", () => {
    type Case = { failure?: string; silence: SilenceKind; attempt: number; remaining_ms: number; budget: boolean };
    for (const one of cases<Case>("retry")) {
        const { failure, silence, attempt, remaining_ms, budget, ...expected } = one;
        const met = failure === undefined ? new Silence(silence, "") : errorResponse(failure);
        const made = decide(met, { number: attempt, remainingMs: remaining_ms, hasBudget: budget });
        const found =
            typeof made === "string"
                ? { decision: made }
                : { decision: made.step, least_ms: made.leastMs, window_ms: made.windowMs };
        assert.deepEqual(found, expected, JSON.stringify(one));
    }
});

test("writes are numbered within a window", () => {
    type Step = { begin?: string; finish?: string; pass?: number; look?: string };
    for (const { steps } of cases<{ steps: Step[] }>("sessions")) {
        const lane = new Lane();
        const writes = new Map<string | undefined, Write>();
        const clients = new Set<string>();
        for (const { begin, finish, pass = 0, look, ...expected } of steps) {
            if (begin !== undefined) {
                writes.set(begin, lane.begin());
            }
            writes.get(finish)?.finish();
            for (let passed = 0; passed < pass; passed++) {
                lane.begin().finish();
            }
            if (look !== undefined) {
                const { clientId, sequence, lowestUnfinished } = writes.get(look)?.session() ?? assert.fail(look);
                const client = [...clients.add(clientId.toString("hex"))].indexOf(clientId.toString("hex"));
                assert.deepEqual(
                    { client, sequence: `${sequence}`, lowest_unfinished: `${lowestUnfinished}` },
                    expected,
                );
            }
        }
    }
});

test("a circuit lets one probe through after a wait that doubles", () => {
    for (const { steps } of cases<{ steps: { at_ms: number; do: string; admission?: string }[] }>("circuit")) {
        const circuit = new Circuit();
        for (const step of steps) {
            if (step.do === "fail") {
                circuit.failed(step.at_ms, 0);
            } else if (step.do === "succeed") {
                circuit.succeeded();
            } else {
                assert.equal(circuit.admit(step.at_ms), step.admission, JSON.stringify(step));
            }
        }
    }
});

test("retries are paid for by successes", () => {
    for (const { steps } of cases<{ steps: { earn?: number; spend?: number; granted?: number }[] }>("budget")) {
        const budget = new Budget();
        for (const { earn = 0, spend = 0, granted = 0 } of steps) {
            for (let earned = 0; earned < earn; earned++) {
                budget.earn();
            }
            assert.equal(Array.from({ length: spend }).filter(() => budget.spend()).length, granted);
        }
    }
});

test("claims say who holds a lock", () => {
    for (const { claims, holders } of cases<{ claims: { value: string; token: string }[]; holders: string[] }>(
        "locks",
    )) {
        const read = readClaims(
            claims.map(({ value, token }) => ({ value: Buffer.from(value), version: BigInt(token) })),
        );
        assert.deepEqual(
            read.filter(({ holds }) => holds).map(({ token }) => `${token}`),
            holders,
        );
    }
});

test("consumers receive the same keys", () => {
    for (const { commit, delivered } of cases<{ commit: string[]; delivered: string[] }>("consumers")) {
        const keys = deliverable(commit.map((key) => ({ key: Buffer.from(key) }))).map(({ key }) => key.toString());
        assert.deepEqual(keys, delivered);
    }
});

test("positions are stored in the bytes of every client", () => {
    type Case = { reached: { start: string; end: string; place: string }[]; stored: string };
    for (const { reached, stored } of cases<Case>("positions")) {
        const positions = new Positions();
        for (const { start, end, place } of reached) {
            positions.reach({ start: binary(start), end: binary(end) }, BigInt(place));
        }
        assert.equal(positions.store().toString("hex"), stored);
        assert.deepEqual(Positions.load(Buffer.from(stored, "hex"))?.toWire(), positions.toWire());
    }
});

test("timeouts grow after slow attempts and with the size of a request", () => {
    type Case = { timeout_ms: number; elapsed_ms: number; next_ms: number; next_setup_ms: number };
    for (const one of cases<Case>("timeouts")) {
        assert.equal(nextTimeoutMs(one.timeout_ms, one.elapsed_ms), one.next_ms);
        assert.equal(nextSetupTimeoutMs(one.timeout_ms, one.elapsed_ms), one.next_setup_ms);
    }
    for (const one of cases<{ bytes: number; allowance_ms: number }>("sizes")) {
        assert.equal(sizeAllowanceMs(one.bytes), one.allowance_ms);
    }
});

test("silent streams are checked at the same times", () => {
    for (const one of cases<{ silence_ms: number; delay_ms: number }>("silence")) {
        assert.equal(silenceCheckDelayMs(one.silence_ms), one.delay_ms);
    }
});

test("ordered keys are built, split and refused alike", () => {
    type Part = { string?: string; integer?: string; time?: string };
    type Case = { parts?: Part[]; key: string | null; bytes?: string; split: string[] | null };
    const toPart = ({ string, integer, time }: Part): KeyPart =>
        string ?? (integer === undefined ? Temporal.Instant.from(time ?? "") : BigInt(integer));
    for (const one of cases<Case>("ordered_keys")) {
        const parts = one.parts?.map(toPart);
        const build = () => (parts ? orderedKey(...parts) : Buffer.from(one.bytes ?? "", "hex"));
        if (!one.split) {
            assert.throws(
                () => (parts ? build() : splitKey(build())),
                { reason: "INVALID_REQUEST" },
                JSON.stringify(one),
            );
            continue;
        }
        assert.deepEqual(splitKey(build()), one.split);
        if (parts) {
            assert.deepEqual([build(), keyPrefix(...parts)], [one.key, `${one.key}/`]);
        }
    }
});

test("cursors are base64url without padding", () => {
    for (const { text, bytes } of cases<{ text: string; bytes: string | null }>("cursors")) {
        if (bytes === null) {
            assert.throws(() => toCursor(text), { reason: "INVALID_REQUEST", message: /cursor/ }, text);
        } else {
            assert.equal(toCursor(text).toString("hex"), bytes);
        }
    }
});

test("redeliveries back off alike", () => {
    for (const one of cases<{ attempt: number; delay_ms: number }>("redelivery")) {
        assert.equal(redeliveryDelayMs(one.attempt), one.delay_ms);
    }
});
