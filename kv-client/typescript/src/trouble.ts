// Collects each node's last error, to explain why a request failed. The final attempt alone can mislead: it may have
// reached a replica that is itself waiting for a leader.

import { ErrorResponse, type Failure, Silence } from "./failure.js";

/** Stands for the address where a request failed before any node was chosen. */
export const ROUTING = "";

export class Troubles {
    readonly #last = new Map<string, Failure>();

    note(address: string, failure: Failure): void {
        const before = this.#last.get(address);
        // A node that said why does not take it back by taking its time.
        if (!(before instanceof ErrorResponse && before.hasCause && isLate(failure))) {
            this.#last.set(address, failure);
        }
    }

    /** All of it in a line; nodes that said the same are named together. */
    describe(): string {
        const askedBy = new Map<string, string[]>();
        for (const [address, failure] of this.#last) {
            const addresses = askedBy.get(failure.message) ?? [];
            askedBy.set(
                failure.message,
                failure instanceof ErrorResponse && address !== ROUTING ? [...addresses, address] : [],
            );
        }
        const words = [...askedBy].map(([text, asked]) =>
            asked.length > 0 ? `${text} (at ${asked.join(", ")})` : text,
        );
        return words.join("; ") || "no node was contacted";
    }

    /** As one failure: the answer that says most, or else that all are silent. */
    tell(): Failure {
        const failures = [...this.#last.values()];
        const answers = failures.filter((failure) => failure instanceof ErrorResponse);
        const best = answers.sort((one, other) => weight(one) - weight(other)).at(-1);
        return best ?? new Silence(failures.every(isLate) ? "timed_out" : "unreachable", this.describe());
    }
}

function isLate(failure: Failure): boolean {
    return failure instanceof Silence && failure.kind === "timed_out";
}

function weight(error: ErrorResponse): number {
    if (error.hasCause) {
        return 2;
    }
    return error.reason === "DEADLINE_EXCEEDED" || error.reason === "NO_LEADER" ? 0 : 1;
}
