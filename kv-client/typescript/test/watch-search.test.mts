// When a certificate from an unknown CA ends the search for a node that serves a watch.

import assert from "node:assert/strict";
import { test } from "node:test";
import { ErrorResponse, unreachable } from "#internal/failure";
import { Search } from "#internal/requests/watch-search";

const ANSWERS = new Map([
    ["k", new ErrorResponse("KEYSPACE_NOT_FOUND", "no such keyspace")],
    ["r", new ErrorResponse("NOT_READY", "it starts")],
]);

/** The second at which a search ends, or -1. A round has a letter for each node: `c` for an unknown CA. */
function endOf(roundAt: (second: number) => string): number {
    const search = new Search();
    return Array.from({ length: 30 }, (_, second) => roundAt(second)).findIndex((round, second) => {
        const answers = [...round].map((letter) => ANSWERS.get(letter));
        const untrusted = round.includes("c") ? unreachable("a:1", "unknown CA") : undefined;
        return search.afterRound(answers, untrusted, second * 1000) !== undefined;
    });
}

test("an unknown CA ends a search only after ten seconds without an answer", () => {
    const ends = ["ccc", "-c-", "cr-", "---"].map((round) => endOf(() => round));
    assert.deepEqual(ends, [10, 10, -1, -1]);
});

test("an answer or an outage restarts the time of an unknown CA", () => {
    const ends = ["---", "cr-", "ck-"].map((round) => endOf((second) => (second === 10 ? round : "c--")));
    assert.deepEqual(ends, [21, 21, 21]);
});
