// Decides when a watch stops trying to reconnect. Does no I/O.
//
// A watch survives any outage, and ends only on evidence that its cluster or keyspace is gone. One such response is not
// enough, because another cluster may have taken over an address, or a node may lag. A certificate from an unknown CA
// is weaker evidence, because its server is not authenticated: it counts only while no node responds, and never ends
// the search immediately.

import { status } from "@grpc/grpc-js";
import { type ErrorResponse, Silence } from "../failure.js";

/** How long silent nodes may take to contradict the evidence. */
const GIVE_UP_AFTER_MS = 10_000;

/** The evidence of one search. */
export class Search {
    /** While no node contradicts it, a caller receives it in place of a timeout. */
    evidence: ErrorResponse | Silence | undefined;
    #since = 0;

    /**
     * Takes each node's answer, undefined for a silent node, and the failure of a silent node whose certificate is from an
     * unknown CA. Returns the failure that ends the watch, if any.
     */
    afterRound(
        answers: readonly (ErrorResponse | undefined)[],
        untrusted: Silence | undefined,
        now: number,
    ): ErrorResponse | Silence | undefined {
        const heard = answers.filter((answer): answer is ErrorResponse => answer !== undefined);
        const last = heard.at(-1);
        if (!last) {
            // A certificate counts only while its verification keeps failing.
            if (!untrusted && this.evidence instanceof Silence) {
                this.evidence = undefined;
            }
            return untrusted && this.#record(untrusted, now);
        }
        if (answers.every((answer) => answer && (isGone(answer) || isBehind(answer)))) {
            return last;
        }
        if (!heard.every(isGone)) {
            this.evidence = undefined;
            return undefined;
        }
        return this.#record(last, now);
    }

    /** Returns the evidence once it has lasted long enough. Answers and certificates do not add up their times. */
    #record(evidence: ErrorResponse | Silence, now: number): ErrorResponse | Silence | undefined {
        if (this.evidence?.constructor !== evidence.constructor) {
            this.#since = now;
        }
        this.evidence = evidence;
        return now >= this.#since + GIVE_UP_AFTER_MS ? evidence : undefined;
    }
}

/** Other nodes may know better: during an upgrade some know no watches, and one that has just started not the keyspace. */
export function isBehind(error: ErrorResponse): boolean {
    return error.code === status.UNIMPLEMENTED || error.reason === "KEYSPACE_NOT_FOUND";
}

function isGone(error: ErrorResponse): boolean {
    return error.reason === "CLUSTER_MISMATCH" || error.reason === "KEYSPACE_NOT_FOUND";
}
