// Calls the admin service on any node, with retries.
//
// Invariants: a request goes only to a node of the client's cluster; a change whose outcome is unknown is resent only if
// it is idempotent.
//
// Not here: what the calls mean (requests/keyspaces).

import { LIST_ROUTES, type Method } from "./connection/channel.js";
import type { Link } from "./connection/link.js";
import { nextTimeoutMs } from "./connection/timeouts.js";
import { DeadlineError, type Outcome, type Progress } from "./errors.js";
import { toError } from "./execute.js";
import { ErrorResponse, Failure, Silence } from "./failure.js";
import { decide, pauseMs } from "./retry.js";
import type { Scope } from "./scope.js";
import { Troubles } from "./trouble.js";
import { type Deadline, race, sleepUntil } from "./waiting.js";

const POLL_MS = 20;

/** Decides whether a request may be resent after an unknown outcome: a `change` may not. */
export type Effect = "read" | "idempotent" | "change";

/** The requests of one call of the public API, which share a deadline and an outcome. */
export class AdminCall implements Progress {
    attempts = 0;
    outcome: Outcome = "NOT_APPLIED";
    readonly deadline: Deadline;
    readonly #scope: Scope;

    constructor(scope: Scope, deadline: Deadline) {
        this.#scope = scope;
        this.deadline = deadline;
    }

    async send<Request, Response>(
        method: Method<Request, Response>,
        request: Request,
        effect: Effect,
    ): Promise<Response> {
        const { core, routes } = this.#scope;
        const troubles = new Troubles();
        let untried: string[] = [];
        let timeoutMs = core.settings.attemptTimeoutMs;
        for (this.attempts = 1; ; this.attempts++) {
            core.checkWanted(this.deadline.signal, this);
            untried = untried.length > 0 ? untried : core.addresses(routes.known);
            const address = untried.shift() ?? "";
            const began = performance.now();
            const until = this.deadline.within(timeoutMs);
            const link = await this.#connect(address, until);
            // A change may be slow, so it gets all the time. Another node can serve a read.
            const end = effect === "read" ? until : this.deadline.at;
            const answer = link instanceof Failure ? link : await this.#ask(link, method, request, end);
            const isSentChange = effect !== "read" && !(link instanceof Failure);
            const mayBeApplied = isSentChange && (!(answer instanceof Failure) || answer.outcome === "UNKNOWN");
            this.outcome = mayBeApplied ? "UNKNOWN" : this.outcome;
            if (!(answer instanceof Failure)) {
                core.answered(address);
                return answer;
            }
            timeoutMs = nextTimeoutMs(timeoutMs, performance.now() - began);
            troubles.note(address, answer);
            await this.#prepareRetry(answer, troubles, !(mayBeApplied && effect === "change"));
        }
    }

    /** Waits before the next poll. Throws with `why` if no time is left for it. */
    async pause(why: string): Promise<void> {
        if (this.deadline.remainingMs <= 2 * POLL_MS) {
            throw new DeadlineError(this.deadline.timeoutMs, why, this);
        }
        await this.#sleep(POLL_MS);
    }

    /** Returns a connection to a node that belongs to the client's cluster. */
    async #connect(address: string, until: number): Promise<Link | Failure> {
        const { core, name } = this.#scope;
        const node = core.pool.get(address);
        const link = await node.link(until, this.deadline.signal);
        if (link instanceof Failure) {
            return link;
        }
        // Admin requests carry no cluster id, so a request that does carry one checks the node first.
        const probe = await this.#ask(link, LIST_ROUTES, { header: core.header(name, until) }, until);
        const isUnfit =
            probe instanceof Silence || (probe instanceof ErrorResponse && probe.reason === "CLUSTER_MISMATCH");
        return isUnfit ? node.withoutStrangers(probe) : link;
    }

    async #ask<Request, Response>(
        link: Link,
        method: Method<Request, Response>,
        request: Request,
        until: number,
    ): Promise<Response | Failure> {
        const answer = link.authorized((bearer) => link.channel.ask(method, request, bearer, until), until);
        const signals = [this.deadline.signal, this.#scope.core.pool.closed];
        return (
            (await race(answer, Number.POSITIVE_INFINITY, signals)) ??
            new Silence("aborted", "the call was aborted", true)
        );
    }

    /** Waits until the next attempt is due, or throws if there is none. */
    async #prepareRetry(failure: Failure, troubles: Troubles, mayResend: boolean): Promise<void> {
        const { deadline } = this;
        this.#scope.core.checkWanted(deadline.signal, this);
        const decision = decide(failure, { number: this.attempts, remainingMs: deadline.remainingMs, hasBudget: true });
        if (decision === "fail") {
            throw toError(failure, this);
        }
        if (decision !== "too_late") {
            if (!mayResend) {
                const why = `${troubles.describe()}; list the keyspaces to see whether the change was made`;
                throw new ErrorResponse("OUTCOME_UNKNOWN", why).toError(this);
            }
            await this.#sleep(pauseMs(decision));
        }
        if (decision === "too_late" || deadline.remainingMs === 0) {
            throw new DeadlineError(deadline.timeoutMs, troubles.describe(), this);
        }
    }

    async #sleep(ms: number): Promise<void> {
        await sleepUntil(this.deadline.within(ms), [this.deadline.signal, this.#scope.core.pool.closed]);
    }
}
