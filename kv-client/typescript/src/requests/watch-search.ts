// Decides when the search for a node that serves a watch is hopeless. Pure.
//
// A watch outlasts any outage. It ends only on evidence that its cluster or keyspace is gone. A single such answer proves
// nothing, since another cluster may have taken one address and a node may lag.

import { status } from "@grpc/grpc-js";
import type { Told } from "../failure.js";

/** How long silent nodes may take to contradict the evidence. */
const GIVE_UP_AFTER_MS = 10_000;

/** The evidence of one search. */
export class Search {
    /** While no node contradicts it, a caller receives it in place of a timeout. */
    evidence: Told | undefined;
    #since = 0;

    /** Takes each node's answer, undefined for a silent node. Returns the failure that ends the watch, if any. */
    afterRound(answers: readonly (Told | undefined)[], now: number): Told | undefined {
        const heard = answers.filter((answer): answer is Told => answer !== undefined);
        const last = heard.at(-1);
        if (!last || answers.every((answer) => answer && (isGone(answer) || isBehind(answer)))) {
            return last;
        }
        if (!heard.every(isGone)) {
            this.evidence = undefined;
            return undefined;
        }
        if (!this.evidence) {
            this.#since = now;
        }
        this.evidence = last;
        return now >= this.#since + GIVE_UP_AFTER_MS ? last : undefined;
    }
}

/** Other nodes may know better: during an upgrade some know no watches, and one that has just started not the keyspace. */
export function isBehind(told: Told): boolean {
    return told.code === status.UNIMPLEMENTED || told.reason === "KEYSPACE_NOT_FOUND";
}

function isGone(told: Told): boolean {
    return told.reason === "CLUSTER_MISMATCH" || told.reason === "KEYSPACE_NOT_FOUND";
}
