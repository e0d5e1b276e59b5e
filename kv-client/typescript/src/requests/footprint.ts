// The read set and write buffer of one transaction attempt, and the commit conditions derived from them. Does no I/O.
//
// Invariant: reads are repeatable, including for keys that were absent from a scanned range; a key that
// the attempt adds to is neither put nor deleted.

import { deleting, putting } from "../arguments.js";
import type { Entry } from "../data.js";
import { invalid } from "../errors.js";
import type * as pb from "../generated/kv/v1/kv.js";
import { withJson } from "../json.js";
import { type Binary, compare, contains, fromBinary, type KeyRange, toBinary } from "../keys.js";

/** Null stands for a key that does not exist, undefined for one of which nothing is known. */
export type Found = pb.KeyValue | null;

interface Put {
    readonly value: Buffer;
    /** `keep` stands for the expiry with which the key is stored. */
    readonly expiry: pb.Expiry | "keep" | undefined;
}

export class Footprint {
    readonly reads: Map<Binary, Found> = new Map();
    /** The conditions that the caller requires, in call order. */
    readonly required: pb.Condition[] = [];
    /** Of which all keys were read; they do not touch each other. */
    ranges: KeyRange[] = [];
    /** How many requests read all this, each at one moment. */
    requests = 0;
    /** Two reads disagreed, so that no condition can make the run right. */
    isTorn = false;
    /** The last of each key; null for one that is deleted. */
    readonly #writes = new Map<Binary, Put | null>();
    readonly #adds: pb.AddOperation[] = [];
    readonly #addedKeys = new Set<Binary>();

    /** Whether there is nothing to commit. */
    get isReadOnly(): boolean {
        return this.#writes.size + this.#adds.length + this.required.length === 0;
    }

    /** The number of puts and deletes, which precede the adds among the operations. */
    get writeCount(): number {
        return this.#writes.size;
    }

    /** The key as the transaction sees it, in bytes that the caller may change. What it wrote itself has version 0. */
    look(key: Binary): Entry | null | undefined {
        this.#checkNotAdded(key);
        const written = this.#writes.get(key);
        const found =
            written === undefined ? this.#asRead(key) : written && { value: written.value, commitTimestamp: 0n };
        return found && toEntryCopy(key, found);
    }

    put(key: Binary, { value, expiry }: Put): void {
        this.#checkNotAdded(key);
        const earlier = this.#writes.get(key);
        this.#writes.set(key, { value, expiry: expiry === "keep" && earlier !== undefined ? earlier?.expiry : expiry });
    }

    delete(key: Binary): void {
        this.#checkNotAdded(key);
        this.#writes.set(key, null);
    }

    add(add: pb.AddOperation): void {
        const key = toBinary(add.key);
        if (this.#writes.has(key)) {
            throw invalid("key", `the transaction has put or deleted ${quoted(key)}, so it cannot add to that key`);
        }
        this.#adds.push(add);
        this.#addedKeys.add(key);
    }

    /** Throws if a scan of the range could return a key that the transaction adds to. */
    checkScannable(range: KeyRange): void {
        for (const key of this.#addedKeys) {
            if (contains(range, key)) {
                this.#checkNotAdded(key);
            }
        }
    }

    /** The keys that must still be read, because their puts keep the stored expiry. */
    unknownExpiries(): Binary[] {
        const isUnknown = (key: Binary) => this.#writes.get(key)?.expiry === "keep" && this.#asRead(key) === undefined;
        return [...this.#writes.keys()].filter(isUnknown);
    }

    noteRead(key: Binary, found: Found): void {
        const known = this.#asRead(key);
        if (known === undefined) {
            this.reads.set(key, found);
        } else if (known?.commitTimestamp !== found?.commitTimestamp) {
            this.isTorn = true;
        }
    }

    /** The range held these entries and no others. */
    noteRange(range: KeyRange, entries: readonly pb.KeyValue[]): void {
        for (const entry of entries) {
            this.noteRead(toBinary(entry.key), entry);
        }
        const reaches = (one: KeyRange, other: KeyRange): boolean => one.end === "" || other.start <= one.end;
        let { start, end } = range;
        const apart: KeyRange[] = [];
        for (const other of this.ranges) {
            if (reaches(range, other) && reaches(other, range)) {
                start = compare(other.start, start) < 0 ? other.start : start;
                end = end !== "" && (other.end === "" || other.end > end) ? other.end : end;
            } else {
                apart.push(other);
            }
        }
        this.ranges = [...apart, { start, end }];
    }

    /** The keys of a range as the transaction sees them. */
    within(range: KeyRange): Entry[] {
        const keys = this.#keys().filter((key) => contains(range, key));
        return keys.flatMap((key) => this.look(key) ?? []);
    }

    deletedWithin(range: KeyRange): number {
        return [...this.#writes].filter(([key, written]) => written === null && contains(range, key)).length;
    }

    /** What the next run is likely to need. A range is named by its first key, whichever keys it holds by then. */
    needed(): { keys: Binary[]; ranges: Binary[] } {
        const keys = this.#keys().filter((key) => !this.#isInRange(key));
        return { keys, ranges: this.ranges.map(({ start }) => start || "\0") };
    }

    /** That keys are as they were read, and that ranges hold no others. */
    readConditions(): pb.Condition[] {
        const asRead = ([key, found]: [Binary, Found]): pb.Condition => ({
            key: fromBinary(key),
            expected: found
                ? { $case: "commitTimestamp", value: found.commitTimestamp }
                : { $case: "exists", value: false },
        });
        const noOthers = ({ start, end }: KeyRange): pb.Condition => ({
            key: fromBinary(start),
            expected: { $case: "noOthersBefore", value: fromBinary(end) },
        });
        // A range condition tolerates every key that another condition names, so a required key could hide a phantom.
        const absent = this.required.map(({ key }) => toBinary(key)).filter((key) => this.#asRead(key) === null);
        const reads = new Map([...this.reads, ...absent.map((key) => [key, null] as const)]);
        return [...sorted(reads).map(asRead), ...this.ranges.map(noOthers)];
    }

    /** The puts and deletes by key, then the adds in call order. `unknownExpiries` must be empty. */
    operations(): pb.WriteOperation[] {
        const writes = sorted(this.#writes).map(([key, written]) => {
            const expiry = written?.expiry === "keep" ? storedExpiry(this.#asRead(key)) : written?.expiry;
            return written ? putting(fromBinary(key), written.value, expiry) : deleting(fromBinary(key));
        });
        return [...writes, ...this.#adds.map((value) => ({ operation: { $case: "add", value } }) as const)];
    }

    #checkNotAdded(key: Binary): void {
        if (this.#addedKeys.has(key)) {
            throw invalid(
                "key",
                `the transaction has added to ${quoted(key)}, so it cannot read, put or delete that key`,
            );
        }
    }

    #asRead(key: Binary): Found | undefined {
        const found = this.reads.get(key);
        return found === undefined && this.#isInRange(key) ? null : found;
    }

    #isInRange(key: Binary): boolean {
        return this.ranges.some((range) => contains(range, key));
    }

    #keys(): Binary[] {
        return [...new Set([...this.reads.keys(), ...this.#writes.keys()])].sort(compare);
    }
}

/** Returns an entry whose bytes the caller may change. */
export function toEntryCopy(key: Binary, found: Pick<pb.KeyValue, "value" | "commitTimestamp">): Entry {
    return withJson({ key: fromBinary(key), value: Buffer.from(found.value), version: found.commitTimestamp });
}

export function quoted(key: Binary): string {
    return JSON.stringify(fromBinary(key).toString());
}

function storedExpiry(found: Found | undefined): pb.Expiry | undefined {
    if (!found) {
        return undefined;
    }
    const { key, leaseOwner, leaseId, expiresMs, ttlMs } = found;
    if (leaseOwner !== undefined) {
        throw invalid("keepTtl", `${quoted(toBinary(key))} is a lease or a lock's claim, which only its holder renews`);
    }
    if (leaseId !== 0n) {
        return { when: { $case: "leaseId", value: leaseId } };
    }
    if (expiresMs !== 0n) {
        return { when: { $case: "atMs", value: expiresMs } };
    }
    // Nodes before feature level 10 report only the remaining time.
    return ttlMs === undefined ? undefined : { when: { $case: "afterMs", value: ttlMs || 1n } };
}

function sorted<T>(byKey: ReadonlyMap<Binary, T>): [Binary, T][] {
    return [...byKey].sort(([one], [other]) => compare(one, other));
}
