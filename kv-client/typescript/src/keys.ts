// Converts user keys to encoded keys, by which data is partitioned into shards. Also implements key ranges.
//
// An encoded key is the keyspace id (4 bytes, big endian), then in a hash keyspace the Redis Cluster hash slot (2
// bytes), then the user key.

/** Bytes as text with one character for each, so that `<` and `Map` take them as they are. */
export type Binary = string;

/** From `start` on and before `end`; an empty end is no bound. */
export interface KeyRange {
    readonly start: Binary;
    readonly end: Binary;
}

export interface Layout {
    readonly keyspaceId: number;
    readonly isHashed: boolean;
}

export const SLOTS = 16_384;

/** CRC16-XMODEM, as in Redis Cluster. */
const CRC_TABLE = Uint16Array.from({ length: 256 }, (_, byte) => {
    let crc = byte << 8;
    for (let bit = 0; bit < 8; bit++) {
        crc = crc & 0x8000 ? (crc << 1) ^ 0x1021 : crc << 1;
    }
    return crc;
});

export function toBinary(bytes: Buffer): Binary {
    return bytes.toString("latin1");
}

export function fromBinary(binary: Binary): Buffer {
    return Buffer.from(binary, "latin1");
}

/** Where the hash tag has its closing brace; -1 if the key has none, or an empty one. */
function tagEnd(key: Binary): number {
    const open = key.indexOf("{");
    const close = open < 0 ? -1 : key.indexOf("}", open + 1);
    return close > open + 1 ? close : -1;
}

export function slotOf(key: Binary): number {
    const close = tagEnd(key);
    const hashed = close < 0 ? key : key.slice(key.indexOf("{") + 1, close);
    let crc = 0;
    for (let index = 0; index < hashed.length; index++) {
        crc = ((crc << 8) & 0xffff) ^ (CRC_TABLE[(crc >> 8) ^ hashed.charCodeAt(index)] ?? 0);
    }
    return crc % SLOTS;
}

function idBytes(id: number): Binary {
    return String.fromCharCode(id >>> 24, (id >>> 16) & 0xff, (id >>> 8) & 0xff, id & 0xff);
}

/** What the encoded key has before the user's. */
function head({ keyspaceId, isHashed }: Layout, key: Binary): Binary {
    if (!isHashed) {
        return idBytes(keyspaceId);
    }
    const slot = slotOf(key);
    return idBytes(keyspaceId) + String.fromCharCode(slot >> 8, slot & 0xff);
}

export function encode(layout: Layout, key: Binary): Binary {
    return head(layout, key) + key;
}

export function wholeKeyspace({ keyspaceId }: Layout): KeyRange {
    return { start: idBytes(keyspaceId), end: prefixEnd(idBytes(keyspaceId)) };
}

/** The encoded range of users' keys; undefined if they lie in more than one slot. */
export function encodeRange(layout: Layout, { start, end }: KeyRange): KeyRange | undefined {
    if (layout.isHashed) {
        const close = tagEnd(start);
        if (close < 0 || end === "" || end > prefixEnd(start.slice(0, close + 1))) {
            return undefined;
        }
    }
    const before = head(layout, start);
    return { start: before + start, end: end === "" ? wholeKeyspace(layout).end : before + end };
}

/** The first key after all that begin so; empty if there is none. */
export function prefixEnd(prefix: Binary): Binary {
    let last = prefix.length - 1;
    while (prefix.charCodeAt(last) === 0xff) {
        last--;
    }
    return last < 0 ? "" : prefix.slice(0, last) + String.fromCharCode(prefix.charCodeAt(last) + 1);
}

export function rangeOf({ start, end }: { start: Buffer; end: Buffer }): KeyRange {
    return { start: toBinary(start), end: toBinary(end) };
}

export function isBefore(key: Binary, end: Binary): boolean {
    return end === "" || key < end;
}

export function isEmpty({ start, end }: KeyRange): boolean {
    return !isBefore(start, end);
}

export function contains(range: KeyRange, key: Binary): boolean {
    return range.start <= key && isBefore(key, range.end);
}

export function overlap(one: KeyRange, other: KeyRange): boolean {
    return isBefore(one.start, other.end) && isBefore(other.start, one.end);
}

export function compare<T extends Binary | bigint>(one: T, other: T): number {
    return Number(one > other) - Number(one < other);
}

export function byStart(one: KeyRange, other: KeyRange): number {
    return compare(one.start, other.start);
}
