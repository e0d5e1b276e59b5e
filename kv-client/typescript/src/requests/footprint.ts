// The read set and write buffer of one transaction attempt, and the commit conditions derived from them. Does no I/O.
//
// Invariant: reads are repeatable, including for keys that were absent from a scanned range.

import { deleting, putting } from "../arguments.js";
import type { Entry } from "../data.js";
import type * as pb from "../generated/kv/v1/kv.js";
import { withJson } from "../json.js";
import { type Binary, compare, contains, fromBinary, type KeyRange, toBinary } from "../keys.js";

/** Null stands for a key that does not exist, undefined for one of which nothing is known. */
export type Found = Entry | null;

export class Footprint {
    readonly reads: Map<Binary, Found> = new Map();
    /** The last of each key; null for one that is deleted. */
    readonly writes: Map<Binary, Omit<pb.PutOperation, "key"> | null> = new Map();
    /** Of which all keys were read; they do not touch each other. */
    ranges: KeyRange[] = [];
    /** How many requests read all this, each at one moment. */
    requests = 0;
    /** Two reads disagreed, so that no condition can make the run right. */
    isTorn = false;

    /** The key as the transaction sees it, in bytes that the caller may change. What it wrote itself has version 0. */
    look(key: Binary): Found | undefined {
        const written = this.writes.get(key);
        const found = written === undefined ? this.#asRead(key) : written && { value: written.value, version: 0n };
        return found && withJson({ key: fromBinary(key), value: Buffer.from(found.value), version: found.version });
    }

    noteRead(key: Binary, found: Found): void {
        const known = this.#asRead(key);
        if (known === undefined) {
            this.reads.set(key, found);
        } else if (known?.version !== found?.version) {
            this.isTorn = true;
        }
    }

    /** The range held these entries and no others. */
    noteRange(range: KeyRange, entries: readonly Entry[]): void {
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
        return [...this.writes].filter(([key, written]) => written === null && contains(range, key)).length;
    }

    /** What the next run is likely to need. A range is named by its first key, whichever keys it holds by then. */
    needed(): { keys: Binary[]; ranges: Binary[] } {
        const keys = this.#keys().filter((key) => !this.#isInRange(key));
        return { keys, ranges: this.ranges.map(({ start }) => start || "\0") };
    }

    /** That keys are as they were read, and that ranges hold no others. */
    conditions(): pb.Condition[] {
        const asRead = ([key, found]: [Binary, Found]): pb.Condition => ({
            key: fromBinary(key),
            expected: found ? { $case: "commitTimestamp", value: found.version } : { $case: "exists", value: false },
        });
        const noOthers = ({ start, end }: KeyRange): pb.Condition => ({
            key: fromBinary(start),
            expected: { $case: "noOthersBefore", value: fromBinary(end) },
        });
        return [...sorted(this.reads).map(asRead), ...this.ranges.map(noOthers)];
    }

    operations(): pb.WriteOperation[] {
        return sorted(this.writes).map(([key, written]) =>
            written ? putting(fromBinary(key), written.value, written.expiry) : deleting(fromBinary(key)),
        );
    }

    #asRead(key: Binary): Found | undefined {
        const found = this.reads.get(key);
        return found === undefined && this.#isInRange(key) ? null : found;
    }

    #isInRange(key: Binary): boolean {
        return this.ranges.some((range) => contains(range, key));
    }

    #keys(): Binary[] {
        return [...new Set([...this.reads.keys(), ...this.writes.keys()])].sort(compare);
    }
}

function sorted<T>(byKey: ReadonlyMap<Binary, T>): [Binary, T][] {
    return [...byKey].sort(([one], [other]) => compare(one, other));
}
