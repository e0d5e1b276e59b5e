// The risks of an add that only JavaScript has: rounded numbers, misspelled bounds, and bigints in JSON.

import assert from "node:assert/strict";
import { test } from "node:test";
import { fake } from "./support.mjs";

test("an add with an inexact number or an unknown field is not sent", async (t) => {
    const { kv, sent } = await fake(t);
    for (const field of ["delta", "min", "max", "minimum", "put"]) {
        for (const given of [2 ** 53, 0.5, Number.NaN, 2n ** 63n, "1", null]) {
            await assert.rejects(kv.batch({ operations: [{ add: "a", delta: 1, [field]: given }] }), {
                reason: "INVALID_REQUEST",
                message: new RegExp(`operations.0.\\.${field}`),
            });
        }
    }
    assert.deepEqual(await sent(), []);
});

test("the values and the error of an add keep 64 bits in JSON", async (t) => {
    const { kv } = await fake(t);
    const added = await kv.batch({ operations: [{ add: "a", delta: 2n ** 63n - 1n }] });
    assert.match(JSON.stringify(added), /"values":\["9223372036854775807"\]/);
    const error = await kv.batch({ operations: [{ add: "a", delta: -1, max: 0 }] }).catch((thrown: unknown) => thrown);
    assert.match(JSON.stringify(error), /"key":"a","operation":0,"current":"9223372036854775807"/);
});

test("a violated bound reports all attempts", async (t) => {
    const { kv, tell } = await fake(t);
    await tell("reply n1 outcome_unknown");
    await assert.rejects(kv.batch({ operations: [{ add: "a", delta: -1, min: 0 }] }), {
        reason: "OUT_OF_BOUNDS",
        attempts: 2,
    });
});
