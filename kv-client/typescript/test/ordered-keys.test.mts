// The parts of ordered keys that only JavaScript has. The shared vectors cover the format.

import assert from "node:assert/strict";
import { test } from "node:test";
import { key, keyPrefix, splitKey } from "kv-client";

test("numbers, dates and zoned times give the keys of bigints and instants", () => {
    assert.equal(key(-7, -0, 2 ** 53 - 1), key(-7n, 0n, 2n ** 53n - 1n));
    for (const time of ["0001-01-01T00:00:00Z", "1969-12-31T23:59:59.999Z", "2030-01-04T17:38:05.120Z"]) {
        const instant = Temporal.Instant.from(time);
        assert.equal(key(new Date(time)), key(instant));
        assert.equal(key(instant.toZonedDateTimeISO("+09:00")), key(instant));
    }
    assert.deepEqual(splitKey(keyPrefix("a/b")), ["a/b", ""]);
});

test("a part that would not sort, or would lose information, is refused", () => {
    const numbers = [0.5, 2 ** 53, Number.NaN, Number.POSITIVE_INFINITY];
    const times = [new Date(Number.NaN), new Date("+010000-01-01"), Temporal.PlainDateTime.from("2030-01-04T17:38")];
    for (const part of [...numbers, ...times, "\ud800", true, null, undefined, Buffer.from("a"), ["a"]]) {
        assert.throws(
            () => key("a", part as never),
            { reason: "INVALID_REQUEST", message: /parts\[1\]/ },
            String(part),
        );
    }
    assert.throws(() => keyPrefix(), { reason: "INVALID_REQUEST" });
});
