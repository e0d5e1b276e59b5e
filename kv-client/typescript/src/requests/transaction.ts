// Serializable transactions with optimistic concurrency control.
//
// A transaction records its reads and buffers its writes. It commits by sending the writes as one batch, conditional on
// the reads being unchanged. On a conflict, the function runs again until the deadline.
//
// Not here: one call of the function and its commit (transaction-run), the read set and write buffer (footprint).

import { DeadlineError, invalid } from "../errors.js";
import { withJson } from "../json.js";
import type { Scope } from "../scope.js";
import { type Deadline, race, sleepUntil } from "../waiting.js";
import { type Ended, Run } from "./transaction-run.js";
import type { Committed, Work } from "./transaction-types.js";

/** Longest wait before a transaction runs again. */
const PAUSE_MAX_MS = 100;

export async function transact<T>(scope: Scope, work: Work<T>, deadline: Deadline): Promise<Committed<T>> {
    if (typeof work !== "function") {
        throw invalid("work", "must be a function");
    }
    let before: Run | undefined;
    let conflicts = 0;
    for (;;) {
        scope.core.checkWanted(deadline.signal);
        const run = new Run(scope, deadline);
        try {
            if (before) {
                await run.prepare(before);
            }
            const committed = await run.conclude(await performInTime(scope, run, work, deadline));
            if (committed) {
                return withJson(committed);
            }
        } catch (error) {
            const isLate = error instanceof DeadlineError && error.outcome === "NOT_APPLIED" && !run.isForeign(error);
            throw isLate && conflicts > 0 ? conflicted(deadline, conflicts, error) : error;
        } finally {
            run.end();
        }
        conflicts++;
        const pauseMs = Math.min(2 ** conflicts, PAUSE_MAX_MS) * Math.random();
        if (deadline.remainingMs <= pauseMs) {
            scope.core.checkWanted(deadline.signal);
            throw conflicted(deadline, conflicts);
        }
        // One that waits for its turn needs no pause.
        if (!run.hadTurn) {
            await sleepUntil(deadline.within(pauseMs), [deadline.signal, scope.core.pool.closed]);
        }
        before = run;
    }
}

async function performInTime<T>(scope: Scope, run: Run, work: Work<T>, deadline: Deadline): Promise<Ended<T>> {
    const ended = await race(run.perform(work), deadline.at, [deadline.signal, scope.core.pool.closed]);
    if (ended) {
        return ended;
    }
    scope.core.checkWanted(deadline.signal);
    const why = "the transaction's function did not end";
    throw (await run.lateRead()) ?? new DeadlineError(deadline.timeoutMs, why, { outcome: "NOT_APPLIED", attempts: 1 });
}

/** `last` is the timeout that ended the last run. It has a cause of its own only if its request had to be retried. */
function conflicted({ timeoutMs }: Deadline, conflicts: number, last?: DeadlineError): DeadlineError {
    const runs = conflicts === 1 ? "1 run" : `${conflicts} runs`;
    const summary = `the transaction conflicted with concurrent writes in ${runs} and did not commit within ${timeoutMs} ms`;
    const cause = last && last.attempts > 1 ? `; its last request ${last.message}` : "";
    const remedy = `reduce contention on its keys, or use add for counters${cause}`;
    return new DeadlineError(timeoutMs, remedy, { outcome: "NOT_APPLIED", attempts: conflicts }, summary);
}
