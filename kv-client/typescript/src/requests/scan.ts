// Range scans that are fetched as the caller consumes them, pages that another process can continue, and counts.
//
// Invariants: entries are ordered by encoded key; a key that exists throughout the scan is returned exactly once, even
// if shards split or merge; a scan that has begun fails once its name stands for a keyspace with another id.

import { type CheckedBounds, checkCount, NO_BYTES, toBounds, toBytes, toEntry, toRead } from "../arguments.js";
import type { CountOptions, Entry, ScanOptions, ScanPage, ScanPageOptions } from "../data.js";
import { invalid, KeyspaceReplacedError, UNSENT } from "../errors.js";
import { type Answer, execute, knownRoutes } from "../execute.js";
import { unsupported } from "../failure.js";
import * as pb from "../generated/kv/v1/kv.js";
import { Glob } from "../glob.js";
import {
    type Binary,
    contains,
    encode,
    encodeRange,
    fromBinary,
    isEmpty,
    type KeyRange,
    type Layout,
    toBinary,
    wholeKeyspace,
} from "../keys.js";
import { KEY_BYTES_MAX, PAGE_ENTRIES_MAX, PATTERN_BYTES_MAX } from "../limits.js";
import type { Routes } from "../routes.js";
import type { Scope } from "../scope.js";
import { type Deadline, ignore } from "../waiting.js";
import { kindOf } from "./read.js";

/** Small enough to answer soon, large enough to hide the round trip. */
export const PAGE_SIZE = 1000;

/** The default of `scanPage`. */
const PAGE_LIMIT = 100;

/** Shards whose first page is read while those before are consumed; bounds memory to as many pages. */
const SHARDS_AHEAD = 4;

/** More than any node's cursor, which holds one key. A longer text could exceed the message size of the shared stream. */
const CURSOR_CHARACTERS_MAX = 4 * KEY_BYTES_MAX;

export interface Plan {
    readonly bounds: CheckedBounds;
    readonly pattern?: Buffer;
    readonly read: pb.ReadOptions;
    readonly limit: number;
    readonly pageSize: number;
    readonly keysOnly: boolean;
    readonly userKeysOnly?: boolean;
    readonly reverse?: boolean;
    readonly countOnly?: boolean;
    readonly reserve: bigint;
    /** Of a page that is asked for now. */
    readonly deadline: () => Deadline;
}

/** A node begins at the later of the two, so both stay right when shards split in between. */
interface Place {
    /** The encoded key at or after which the next page lies. */
    readonly position: Binary;
    /** The last that a node gave. */
    readonly cursor: Buffer;
}

interface Page {
    readonly part: KeyRange;
    readonly entries: pb.KeyValue[];
    readonly next: Place | undefined;
}

/** A lazy range scan. Each iteration starts a new scan. */
export class Scan implements AsyncIterable<Entry> {
    readonly #scope: Scope;
    readonly #plan: Plan;

    /** @internal */
    constructor(scope: Scope, options: ScanOptions) {
        this.#scope = scope;
        this.#plan = toPlan(scope, options);
    }

    async *[Symbol.asyncIterator](): AsyncGenerator<Entry, void, undefined> {
        const { signal } = this.#plan.deadline();
        for await (const page of pages(this.#scope, this.#plan)) {
            for (const entry of page) {
                this.#scope.core.checkWanted(signal);
                yield toEntry(entry);
            }
        }
    }

    /** Reads all entries into an array. */
    async toArray(): Promise<Entry[]> {
        const all: Entry[][] = [];
        for await (const page of pages(this.#scope, this.#plan)) {
            all.push(page.map(toEntry));
        }
        return all.flat();
    }
}

export async function count(scope: Scope, options: CountOptions): Promise<number> {
    let total = 0;
    const plan = { ...toPlan(scope, options), keysOnly: true, countOnly: true };
    for await (const page of followCursors(scope, plan)) {
        // An older node returns the keys instead of their number.
        total += Number(page.count ?? matching(plan, page.entries).length);
    }
    return total;
}

/** Follows the node's cursors until the page is full. No request asks for more, so the last cursor follows the page. */
export async function scanPage(scope: Scope, options: ScanPageOptions): Promise<ScanPage> {
    const limit = checkCount("limit", options.limit ?? PAGE_LIMIT, 1, PAGE_ENTRIES_MAX);
    const plan = toPlan(scope, { ...options, limit, pageSize: limit });
    const deadline = plan.deadline();
    let cursor = toCursor(options.cursor ?? "");
    const entries: Entry[] = [];
    if (isEmpty(plan.bounds.keys)) {
        return { entries, cursor: undefined };
    }
    do {
        const { response } = await requestPage(scope, { ...plan, limit: limit - entries.length }, cursor, deadline);
        entries.push(...matching(plan, response.entries).map(toEntry));
        cursor = response.cursor;
    } while (cursor.length > 0 && entries.length < limit);
    return { entries, cursor: cursor.toString("base64url") || undefined };
}

export function toCursor(text: string): Buffer {
    // Node.js skips characters that it cannot decode, so only the round trip shows that the text is valid.
    const cursor = typeof text === "string" && text.length <= CURSOR_CHARACTERS_MAX && Buffer.from(text, "base64url");
    if (!cursor || cursor.toString("base64url") !== text) {
        throw invalid("cursor", "is not the cursor of a page");
    }
    return cursor;
}

function toPlan(scope: Scope, options: ScanOptions): Plan {
    const bounds = toBounds(options);
    const { pattern = NO_BYTES, read, limit, pageSize = PAGE_SIZE, keysOnly, reverse, timeoutMs, signal } = options;
    return {
        bounds,
        pattern: toBytes("pattern", pattern, PATTERN_BYTES_MAX),
        read: toRead(read),
        limit: toLimit(limit),
        pageSize: checkCount("pageSize", pageSize, 1, PAGE_ENTRIES_MAX),
        keysOnly: Boolean(keysOnly),
        userKeysOnly: Boolean(options.userKeysOnly),
        reverse: Boolean(reverse),
        reserve: 0n,
        deadline: () => scope.deadline({ timeoutMs, signal }),
    };
}

export function toLimit(limit: number = Number.POSITIVE_INFINITY): number {
    return limit === Number.POSITIVE_INFINITY ? limit : checkCount("limit", limit, 0);
}

/** The entries of each request, which may be none. */
export async function* pages(scope: Scope, plan: Plan): AsyncGenerator<pb.KeyValue[], void, undefined> {
    if (plan.limit === 0 || isEmpty(plan.bounds.keys)) {
        return;
    }
    if (plan.reverse) {
        return yield* reversePages(scope, plan);
    }
    // A snapshot's timestamp could show a later keyspace as empty.
    let mayRestart = !scope.identity && plan.read.consistency !== pb.Consistency.CONSISTENCY_SNAPSHOT;
    for (;;) {
        const routes = await knownRoutes(scope, plan.deadline());
        // Positions contain the keyspace's id. They stay valid in a new generation.
        const bound = scope.boundTo({ keyspaceId: routes.keyspaceId, generation: undefined });
        try {
            for await (const page of shardPages(bound, routes, plan)) {
                mayRestart = false;
                yield page;
            }
            return;
        } catch (error) {
            // The cached routes were those of a deleted keyspace.
            if (!(mayRestart && error instanceof KeyspaceReplacedError)) {
                throw error;
            }
        }
    }
}

/** Reads the shards of `routes` in order, and the first pages of several at once. */
async function* shardPages(scope: Scope, routes: Routes, plan: Plan): AsyncGenerator<pb.KeyValue[], void, undefined> {
    const unread = parts(routes, encodeRange(routes, plan.bounds.keys) ?? wholeKeyspace(routes));
    // A limit that one page may fill is not worth reading further shards for.
    const ahead = plan.limit <= plan.pageSize ? 1 : SHARDS_AHEAD;
    const begun: Promise<Page>[] = [];
    let left = plan.limit;
    for (;;) {
        for (const part of unread.splice(0, ahead - begun.length)) {
            const first = readPage(scope, routes, plan, part, { position: part.start, cursor: NO_BYTES });
            // It fails the scan when its turn comes, and nothing if the caller has left by then.
            first.catch(ignore);
            begun.push(first);
        }
        let page = await begun.shift();
        if (!page) {
            return;
        }
        while (page) {
            const entries = matching(plan, page.entries).slice(0, left);
            left -= entries.length;
            yield entries;
            if (left === 0) {
                return;
            }
            page = page.next && (await readPage(scope, routes, plan, page.part, page.next));
        }
    }
}

async function* reversePages(scope: Scope, plan: Plan): AsyncGenerator<pb.KeyValue[], void, undefined> {
    let left = plan.limit;
    for await (const page of followCursors(scope, plan)) {
        const entries = matching(plan, page.entries).slice(0, left);
        left -= entries.length;
        yield entries;
        if (left === 0) {
            return;
        }
    }
}

/** Applies the pattern, which older nodes ignore. */
function matching({ pattern = NO_BYTES }: Plan, entries: pb.KeyValue[]): pb.KeyValue[] {
    if (pattern.length === 0) {
        return entries;
    }
    const glob = new Glob(toBinary(pattern));
    return entries.filter(({ key }) => glob.matches(toBinary(key)));
}

/** Reads pages whose shard the node finds from the cursor. */
async function* followCursors(scope: Scope, plan: Plan): AsyncGenerator<pb.ScanResponse, void, undefined> {
    if (isEmpty(plan.bounds.keys)) {
        return;
    }
    let cursor = NO_BYTES;
    do {
        const { response } = await requestPage(scope, plan, cursor, plan.deadline());
        yield response;
        cursor = response.cursor;
    } while (cursor.length > 0);
}

/** One for each shard that is known. Together they are all of the range: over a hole the part before goes on. */
function parts(routes: Routes, range: KeyRange): KeyRange[] {
    const later = routes.shards
        .map(({ start }) => start)
        .filter((start) => start > range.start && contains(range, start));
    return [range.start, ...later].map((start, index) => ({ start, end: later[index] ?? range.end }));
}

async function readPage(
    scope: Scope,
    layout: Layout,
    plan: Plan,
    part: KeyRange,
    { position, cursor }: Place,
): Promise<Page> {
    const { response, route } = await requestPage(scope, plan, cursor, plan.deadline(), position);
    // A shard that was merged meanwhile also answers what others were or will be asked for.
    const encoded = ({ key }: pb.KeyValue): Binary => encode(layout, toBinary(key));
    const all = response.entries;
    const first = all.findIndex((entry) => encoded(entry) >= position);
    const within = all.findLastIndex((entry) => part.end === "" || encoded(entry) < part.end) + 1;
    const entries = first < 0 ? [] : all.slice(first, within);
    if (within < all.length) {
        return { part, entries, next: undefined };
    }
    if (response.cursor.length > 0) {
        return { part, entries, next: { position, cursor: response.cursor } };
    }
    // The part continues in the next shard after a split. Older nodes do not state the covered range.
    const end = response.covered ? toBinary(response.covered.end) : route.end;
    const goesOn = end !== "" && contains(part, end);
    return { part, entries, next: goesOn ? { position: end, cursor } : undefined };
}

/** Asks the shard at `position`. Without a position, the node chooses the shard. */
async function requestPage(
    scope: Scope,
    plan: Plan,
    cursor: Buffer,
    deadline: Deadline,
    position?: Binary,
): Promise<Answer<"scan">> {
    const { read, keysOnly, reserve, reverse = false, countOnly = false, pattern = NO_BYTES } = plan;
    const { userKeysOnly = false } = plan;
    const { prefix, start, end, keys } = plan.bounds;
    const pageSize = Math.min(plan.pageSize, plan.limit);
    const routeKey = position === undefined ? undefined : fromBinary(position);
    const asked = { prefix, start, end, pageSize, cursor, keysOnly, reverse, countOnly, read, pattern, routeKey };
    const answer = await execute(scope, "scan", {
        kind: kindOf(read),
        target: position ?? fromBinary(keys.start),
        isRoutedByNode: position === undefined,
        bytes: prefix.length + start.length + end.length + pattern.length + cursor.length + (routeKey?.length ?? 0),
        deadline,
        message: (header) => ({ $case: "scan", value: { ...asked, userKeysOnly, header: { ...header, reserve } } }),
    });
    // Older nodes ignore these options, and the client cannot apply them itself.
    if (reverse && !answer.response.reverse) {
        throw unsupported("reverse scans").toError(UNSENT);
    }
    if (userKeysOnly && !answer.response.userKeysOnly) {
        throw unsupported("scans that omit internal rows", "upgrade all nodes").toError(UNSENT);
    }
    return answer;
}
