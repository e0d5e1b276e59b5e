// Ordered keys: text keys of several parts, in which integers and times sort by value. The clients of all languages
// build the same keys.
//
//     key("by-user", "a/b", new Date(0), 42) === "by-user/a%2Fb/19700101T000000.000000Z/00000000000000000042"
//
// Not here: the encoded keys by which data is partitioned into shards (keys).

import { isUtf8 } from "node:buffer";
import { isDate } from "node:util/types";
import { toBytes } from "./arguments.js";
import type { Data } from "./data.js";
import { invalid } from "./errors.js";

/**
 * A string, an integer from -2^63 to 2^64 - 1, or a time in the years 1 to 9999: a `Date`, `Temporal.Instant` or
 * `Temporal.ZonedDateTime`. Integers beyond 2^53 must be bigints.
 */
export type KeyPart = string | number | bigint | Date | { readonly epochNanoseconds: bigint };

const SEPARATOR = "/";
const INTEGER_DIGITS = 20;
const INTEGER_MIN = -(2n ** 63n);
const INTEGER_MAX = 2n ** 64n - 1n;
const NANOSECONDS_PER_MS = 1_000_000n;
const NANOSECONDS_MIN = BigInt(Date.parse("0001-01-01T00:00:00Z")) * NANOSECONDS_PER_MS;
const NANOSECONDS_END = BigInt(Date.parse("+010000-01-01T00:00:00Z")) * NANOSECONDS_PER_MS;

/** Braces are escaped, so that a part never becomes a hash tag. */
const ESCAPED = /[%/{}]|[^ -\uffff]/g;

/**
 * Joins parts with `/`. Integers and times sort by value. Strings sort by their escaped bytes and the following `/`, so
 * `Ann Lee/` precedes `Ann/`.
 */
export function key(...parts: readonly KeyPart[]): string {
    if (parts.length === 0) {
        throw invalid("parts", "a key needs at least one part");
    }
    return parts.map((part, index) => formatPart(`parts[${index}]`, part)).join(SEPARATOR);
}

/** Returns the prefix of all keys that begin with these parts and have further ones. */
export function keyPrefix(...parts: readonly KeyPart[]): string {
    return key(...parts) + SEPARATOR;
}

/** Returns the parts of a key as unescaped strings. Integers and times keep the text that they have in the key. */
export function splitKey(joined: Data): string[] {
    const bytes = toBytes("key", joined, Number.POSITIVE_INFINITY);
    try {
        if (isUtf8(bytes)) {
            return bytes.toString().split(SEPARATOR).map(decodeURIComponent);
        }
    } catch {
        throw invalid("key", "is not an ordered key: it has an invalid % escape");
    }
    throw invalid("key", "is not an ordered key: it is not UTF-8");
}

function formatPart(field: string, part: KeyPart): string {
    if (typeof part === "string") {
        return formatString(field, part);
    }
    if (typeof part === "number" || typeof part === "bigint") {
        return formatInteger(field, part);
    }
    if (isDate(part)) {
        const ms = part.getTime();
        return formatTime(field, Number.isNaN(ms) ? NANOSECONDS_END : BigInt(ms) * NANOSECONDS_PER_MS);
    }
    if (typeof part?.epochNanoseconds === "bigint") {
        return formatTime(field, part.epochNanoseconds);
    }
    throw invalid(field, "must be a string, an integer, a Date, a Temporal.Instant or a Temporal.ZonedDateTime");
}

function formatString(field: string, text: string): string {
    if (!text.isWellFormed()) {
        throw invalid(field, "has an unpaired surrogate, which UTF-8 cannot encode");
    }
    return text.replace(ESCAPED, encodeURIComponent);
}

function formatInteger(field: string, given: number | bigint): string {
    const integer = Number.isSafeInteger(given) ? BigInt(given) : given;
    if (typeof integer !== "bigint" || integer < INTEGER_MIN || integer > INTEGER_MAX) {
        throw invalid(field, "must be a safe integer, or a bigint from -2^63 to 2^64 - 1");
    }
    return integer < 0n ? `-${10n ** BigInt(INTEGER_DIGITS) + integer}` : String(integer).padStart(INTEGER_DIGITS, "0");
}

function formatTime(field: string, nanoseconds: bigint): string {
    if (nanoseconds < NANOSECONDS_MIN || nanoseconds >= NANOSECONDS_END) {
        throw invalid(field, "must be a valid time in the years 1 to 9999");
    }
    // Counted from the year 1, because the remainder of a negative bigint is negative.
    const belowMs = (nanoseconds - NANOSECONDS_MIN) % NANOSECONDS_PER_MS;
    const iso = new Date(Number((nanoseconds - belowMs) / NANOSECONDS_PER_MS)).toISOString();
    return `${iso.replace(/[-:Z]/g, "")}${String(belowMs / 1000n).padStart(3, "0")}Z`;
}
