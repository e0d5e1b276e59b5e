// Matches keys against a scan's glob pattern, as nodes do (kv-proto/src/glob.rs).
//
// Invariants: every byte string is a valid pattern; matching takes O(key length × pattern length) steps.

import type { Binary } from "./keys.js";

/** `*`, or a test of one byte. */
type Part = "*" | ((byte: string) => boolean);

export class Glob {
    readonly #parts: Part[] = [];

    constructor(pattern: Binary) {
        const rest = [...pattern];
        for (let byte = rest.shift(); byte !== undefined; byte = rest.shift()) {
            this.#parts.push(parsePart(byte, rest));
        }
    }

    /** Whether the whole key matches. */
    matches(key: Binary): boolean {
        let index = 0;
        let offset = 0;
        // The part after the last `*`, and where the `*` ends in the key. On a mismatch, the `*` takes one more byte.
        let afterStar = 0;
        let starEnd = 0;
        while (offset < key.length) {
            const part = this.#parts[index];
            if (part === "*") {
                afterStar = ++index;
                starEnd = offset;
            } else if (part?.(key.charAt(offset))) {
                index++;
                offset++;
            } else if (afterStar > 0) {
                index = afterStar;
                offset = ++starEnd;
            } else {
                return false;
            }
        }
        return this.#parts.slice(index).every((part) => part === "*");
    }
}

/** Parses the part that begins with `first`, and removes its other bytes from `rest`. */
function parsePart(first: string, rest: string[]): Part {
    switch (first) {
        case "*":
            return "*";
        case "?":
            return () => true;
        case "[":
            return parseClass(rest);
        default: {
            const literal = first === "\\" ? (rest.shift() ?? first) : first;
            return (byte) => byte === literal;
        }
    }
}

/** Parses a class after its opening bracket. An unclosed class extends to the end of the pattern. */
function parseClass(rest: string[]): Part {
    // An escaped byte keeps its backslash, which distinguishes it from the operators `^` and `-`.
    const listed: string[] = [];
    for (let byte = rest.shift(); byte !== undefined && byte !== "]"; byte = rest.shift()) {
        listed.push(...(byte === "\\" ? rest.splice(0, 1).map((escaped) => byte + escaped) : [byte]));
    }
    const isNegated = listed[0] === "^";
    const ranges: string[][] = [];
    for (let index = Number(isNegated); index < listed.length; index++) {
        const first = index;
        if (listed[index + 1] === "-" && index + 2 < listed.length) {
            index += 2;
        }
        ranges.push([first, index].map((at) => listed[at]?.slice(-1) ?? "").sort());
    }
    return (byte) => ranges.some(([low = "", high = ""]) => low <= byte && byte <= high) !== isNegated;
}
