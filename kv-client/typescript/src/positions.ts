// The resume position of a watch: one timestamp for each part of its key range. The clients of all languages share its
// serialized form.
//
// Invariant: the parts are disjoint and sorted by key.

import * as pb from "./generated/kv/v1/kv.js";
import { byStart, fromBinary, isBefore, isEmpty, type KeyRange, overlap, rangeOf } from "./keys.js";

interface Part extends KeyRange {
    place: bigint;
}

export class Positions {
    #parts: Part[] = [];

    /** Undefined if one of them is no range. */
    static from(reported: readonly pb.WatchPosition[]): Positions | undefined {
        const positions = new Positions();
        for (const position of reported) {
            if (isEmpty(rangeOf(position))) {
                return undefined;
            }
            positions.reach(rangeOf(position), position.place);
        }
        return positions;
    }

    /** Undefined for bytes that `store` did not give. */
    static load(stored: Uint8Array): Positions | undefined {
        try {
            const { positions } = pb.WatchStarted.decode(stored);
            return positions.length > 0 ? Positions.from(positions) : undefined;
        } catch {
            return undefined;
        }
    }

    /** These keys were followed up to this place, whatever was known of them. */
    reach({ start, end }: KeyRange, place: bigint): void {
        const same = this.#parts.find((part) => part.start === start && part.end === end);
        if (same) {
            same.place = place;
            return;
        }
        const rest = this.#parts.flatMap((part) => {
            if (!overlap(part, { start, end })) {
                return [part];
            }
            const before = part.start < start ? [{ ...part, end: start }] : [];
            const after = end !== "" && isBefore(end, part.end) ? [{ ...part, start: end }] : [];
            return [...before, ...after];
        });
        this.#parts = [...rest, { start, end, place }].sort(byStart);
    }

    /** Whether the other position is later for any key. */
    isBehind(other: Positions): boolean {
        return this.#parts.some((own) => other.#parts.some((part) => part.place > own.place && overlap(part, own)));
    }

    toWire(): pb.WatchPosition[] {
        return this.#parts.map(({ start, end, place }) => ({ start: fromBinary(start), end: fromBinary(end), place }));
    }

    store(): Buffer {
        return Buffer.from(pb.WatchStarted.encode({ positions: this.toWire(), afterTimestamp: 0n }).finish());
    }
}
