// Lets JSON.stringify accept the client's results, whose bigint fields would make it throw.
//
// Invariant: a result stays a plain object, and `toJSON` is not enumerable, so comparisons and logs do not see it.

import { isUtf8 } from "node:buffer";

const TO_JSON: PropertyDescriptor = {
    configurable: true,
    writable: true,
    value(this: object): object {
        return Object.fromEntries(Object.entries(this).map(toJsonField));
    },
};

/** In JSON, a bigint becomes decimal text and bytes become text. Bytes that are not UTF-8 go to a field `…Base64`. */
export function withJson<const T extends object>(result: T): T {
    return Object.defineProperty(result, "toJSON", TO_JSON);
}

function toJsonField([name, value]: [string, unknown]): [string, unknown] {
    if (Buffer.isBuffer(value)) {
        return isUtf8(value) ? [name, value.toString()] : [`${name}Base64`, value.toString("base64")];
    }
    return [name, Array.isArray(value) ? value.map(withoutBigint) : withoutBigint(value)];
}

function withoutBigint(value: unknown): unknown {
    return typeof value === "bigint" ? value.toString() : value;
}
