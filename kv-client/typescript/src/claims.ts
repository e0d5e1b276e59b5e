// Derives a lock's holders and waiters from its claim keys. Does no I/O.
//
// A claim's value holds its mode and owner, and its version is its queue position.
//
// Invariants: claims are granted in FIFO order; an exclusive holder excludes all others.

import { checkCount, checkObject } from "./arguments.js";
import type { Entry } from "./data.js";
import { invalid } from "./errors.js";
import { FIELDS } from "./fields.js";
import { withJson } from "./json.js";
import { compare } from "./keys.js";

const AMONG_MAX = 2 ** 32 - 1;

/** The mode of a lock: exclusive, shared, or a semaphore with up to `among` holders. */
export type LockMode = "exclusive" | "shared" | { readonly among: number };

export interface Claim {
    readonly owner: string;
    readonly mode: LockMode;
    /** The fencing token, which is higher for each later claim. */
    readonly token: bigint;
    /** True for a holder and false for a waiter. */
    readonly holds: boolean;
}

/** As the value of a claim's key. */
export function describeClaim(mode: LockMode, owner: string): string {
    if (mode === "exclusive" || mode === "shared") {
        return `${mode} ${owner}`;
    }
    if (typeof mode !== "object" || mode === null) {
        throw invalid("mode", 'must be "exclusive", "shared" or { among: N }');
    }
    checkObject("mode", mode, FIELDS.lockMode);
    return `among:${checkCount("mode.among", mode.among, 1, AMONG_MAX)} ${owner}`;
}

/** The claims, the first first. */
export function readClaims(entries: readonly Pick<Entry, "value" | "version">[]): Claim[] {
    let isTaken = false;
    const queue = entries.toSorted((one, other) => compare(one.version, other.version));
    return queue.map(({ value, version }, before) => {
        const [word = "", ...owner] = value.toString().split(" ");
        const mode = readMode(word);
        const holds = !isTaken && (mode === "shared" || before < (mode === "exclusive" ? 1 : mode.among));
        // Whoever comes after one that waits for all others to end waits as well, or that one would wait for ever.
        isTaken ||= mode === "exclusive";
        return withJson({ owner: owner.join(" "), mode, token: version, holds });
    });
}

/** What another build wrote and this one does not know is taken for exclusive. */
function readMode(word: string): LockMode {
    const among = Number(/^among:\+?(\d+)$/.exec(word)?.[1]);
    if (among <= AMONG_MAX) {
        return { among };
    }
    return word === "shared" ? word : "exclusive";
}
