// Executes one request with retries: finds the shard, chooses a node, sends, and applies the retry policy.
//
// Invariants: all attempts of a write carry the same client id and sequence, unless it was aborted with YIELDED; a
// request ends by its deadline; if the outcome of any attempt is unknown, so is the request's, and its sequence is
// sent only within the resend window. A request also ends when its signal aborts or the client closes, and always
// releases its sequence.
//
// Not here: the retry policy (retry), grouping keys by shard (requests).

import { type Choice, choose, type Kind } from "./choice.js";
import type { Link } from "./connection/link.js";
import type { Request, Response } from "./connection/pipeline.js";
import { PATIENCE_MS } from "./connection/pool.js";
import { nextTimeoutMs, sizeAllowanceMs } from "./connection/timeouts.js";
import {
    ClosedError,
    DeadlineError,
    KeyspaceReplacedError,
    type KvError,
    type Outcome,
    type Progress,
    ServiceError,
    UnreachableError,
} from "./errors.js";
import { ErrorResponse, Failure, hasReason } from "./failure.js";
import * as pb from "./generated/kv/v1/kv.js";
import { Observation } from "./hooks.js";
import type { Binary } from "./keys.js";
import { RESEND_TIMEOUT_MS, ResendWindow } from "./resend.js";
import { decide, pauseMs } from "./retry.js";
import type { Route, Routes } from "./routes.js";
import type { Scope } from "./scope.js";
import type { Lane, Write } from "./session.js";
import { ROUTING, Troubles } from "./trouble.js";
import { type Deadline, sleepUntil } from "./waiting.js";

/** Before another look for a shard or replica that is not known yet. */
const NOT_READY_MS = 20;

/** A user's key, or an encoded one. */
export type Target = Buffer | Binary;

export interface Operation<Case extends Request["$case"]> {
    readonly kind: Kind;
    /** Its shard is asked. */
    readonly target: Target;
    /** Whether the header names no shard, so that the target only selects the node to ask. */
    readonly isRoutedByNode?: boolean;
    /** Further keys. Those of a read must lie in the same shard; those of a write may lie anywhere. */
    readonly others?: readonly Buffer[];
    /** About how many bytes its keys and values take. */
    readonly bytes: number;
    readonly deadline: Deadline;
    /** Of a write that only has conditions, whose outcome is never in doubt. */
    readonly changesNothing?: boolean;
    /** Builds the message of one attempt, around a header that is its own to change. */
    readonly message: (header: pb.RequestHeader) => Request & { $case: Case };
}

export interface Answer<Case extends Request["$case"]> {
    readonly response: Extract<Response, { $case: Case }>["value"];
    /** By which it came. */
    readonly route: Route;
    readonly attempts: number;
}

export async function execute<Case extends Request["$case"]>(
    scope: Scope,
    name: Case,
    operation: Operation<Case>,
): Promise<Answer<Case>> {
    const { settings } = scope.core;
    const observation = settings.hooks.length > 0 ? new Observation(settings, name, scope.name) : undefined;
    const course = new Course(scope, operation, observation?.trace);
    try {
        for (;;) {
            const answer = await course.attempt();
            if (!(answer instanceof Failure)) {
                scope.core.budget.earn();
                observation?.end(course);
                // The pipeline has checked that the response is of the request's kind.
                return answer as Answer<Case>;
            }
            await course.recover(answer);
            settings.logger?.debug(
                `retrying ${name} in ${scope.name} after attempt ${course.attempts}: ${answer.message}`,
            );
            observation?.retry(
                course,
                answer instanceof ErrorResponse ? answer.toError(course) : new UnreachableError(answer.message, course),
            );
        }
    } catch (error) {
        observation?.end(course, error);
        throw error;
    } finally {
        course.write?.finish();
    }
}

/** The routes as far as they are known, to plan a request over many shards; waits until there are some. */
export async function knownRoutes(scope: Scope, deadline: Deadline): Promise<Routes> {
    const { core } = scope;
    for (let number = 1; ; number++) {
        core.checkWanted(deadline.signal);
        const routes =
            scope.routes.known ??
            (await scope.routes.refresh(deadline.within(core.settings.attemptTimeoutMs), deadline.signal));
        if (!(routes instanceof Failure)) {
            return routes;
        }
        const progress: Progress = { outcome: "NOT_APPLIED", attempts: number };
        core.checkWanted(deadline.signal, progress);
        const decision = decide(routes, { number, remainingMs: deadline.remainingMs, hasBudget: true });
        if (decision === "fail") {
            throw toError(routes, progress);
        }
        if (decision === "too_late") {
            throw new DeadlineError(deadline.timeoutMs, routes.message, progress);
        }
        await sleepUntil(deadline.within(pauseMs(decision)), [deadline.signal, core.pool.closed]);
    }
}

/** The one silence that is not met with another attempt is that of a closed client. */
export function toError(failure: Failure, progress: Progress): KvError {
    return failure instanceof ErrorResponse ? failure.toError(progress) : new ClosedError(progress);
}

const USER_CHANGED = "the write may have been applied, and is not repeated because the new token may name another user";
const NOT_RESENT = "the write is not sent again because its shard may forget the session";

/** What is remembered between the attempts of a request. */
class Course implements Progress {
    attempts = 0;
    outcome: Outcome = "NOT_APPLIED";
    write: Write | undefined;
    avoid: string | undefined;
    /** Random, so that clients spread over the replicas. */
    turn = Math.floor(Math.random() * 0x10000);
    readonly #scope: Scope;
    readonly #operation: Operation<Request["$case"]>;
    readonly #trace: pb.TraceContext | undefined;
    /** When it was tried first, as a node said that had it begin again. */
    #began = 0n;
    /** Where the last attempt went; undefined if it failed while it was routed. */
    #asked: Choice | undefined;
    /** That of the attempt that made the outcome unknown; until then, that of the last attempt. */
    #link: Link | undefined;
    /** Kept between attempts only if the write may have been applied. */
    #resend: ResendWindow | undefined;
    #troubles: Troubles | undefined;
    #attemptTimeoutMs: number;
    #attemptStartedAt = 0;

    constructor(scope: Scope, operation: Operation<Request["$case"]>, trace: pb.TraceContext | undefined) {
        this.#scope = scope;
        this.#operation = operation;
        this.#trace = trace;
        this.#attemptTimeoutMs = scope.core.settings.attemptTimeoutMs;
    }

    /** The node of the last attempt; undefined if routing failed. */
    get address(): string | undefined {
        return this.#asked?.node.address;
    }

    /** The request's deadline, or the end of the resend window if that is sooner. */
    get #limit(): number {
        const { at } = this.#operation.deadline;
        return this.#resend ? Math.min(at, this.#resend.end) : at;
    }

    async attempt(): Promise<{ response: Response["value"]; route: Route; attempts: number } | Failure> {
        const { core } = this.#scope;
        const { kind, deadline, bytes, message, isRoutedByNode } = this.#operation;
        const { signal } = deadline;
        core.checkWanted(signal, this);
        this.attempts++;
        this.#asked = undefined;
        this.#attemptStartedAt = performance.now();
        const extensionMs = this.#attemptTimeoutMs;
        let until = Math.min(this.#attemptStartedAt + extensionMs, this.#limit);
        const route = this.#locate() ?? (await this.#fetchRoute(until));
        if (route instanceof Failure) {
            return route;
        }
        const choice = choose(this.#scope, route, kind, this);
        if (!choice) {
            return new ErrorResponse("NOT_READY", `no replica of shard ${route.shard} is known yet`, NOT_READY_MS);
        }
        this.#asked = choice;
        if (kind === "write") {
            this.write ??= this.#lane(route).begin();
        }
        const { node, isOnly } = choice;
        const link =
            node.current() ??
            (await node.link(isOnly ? until : Math.min(until, performance.now() + PATIENCE_MS), signal));
        if (link instanceof Failure) {
            return link;
        }
        if (this.outcome !== "UNKNOWN") {
            this.#link = link;
        } else if (this.#link?.hasSameUser(link) === false) {
            throw new ErrorResponse("OUTCOME_UNKNOWN", USER_CHANGED).toError(this);
        }
        // The machine may have been suspended while it connected. The pipeline sends no call after its limit.
        const limit = this.#limit;
        until = Math.min(until + sizeAllowanceMs(bytes), limit);
        if (kind === "write") {
            this.#resend ??= new ResendWindow();
        }
        const header = this.#header(route, choice, link, until);
        const response = await link.pipeline.call({
            request: message(header),
            bytes,
            until,
            extensionMs,
            limit,
            hasSuccessor: this.#scope.routes.leaderCheck(route, choice.nodeId, this.attempts),
            signal,
        });
        if (response instanceof Failure) {
            return node.withoutStrangers(await link.judge(response, until, signal));
        }
        link.accepted();
        link.isConfirmed ||= header.clusterId !== "";
        const served = response.value.header;
        core.noteSeen(served?.timestamp ?? 0n);
        if (choice.nodeId === undefined && kind !== "read_anywhere" && !isRoutedByNode && served?.nodeId) {
            route.leader = served.nodeId;
        }
        return { response: response.value, route, attempts: this.attempts };
    }

    /** Prepares the next attempt and waits until it is due; throws if there is none. */
    async recover(failure: Failure): Promise<void> {
        const { core, routes, identity } = this.#scope;
        const { deadline } = this.#operation;
        this.#attemptTimeoutMs = nextTimeoutMs(this.#attemptTimeoutMs, performance.now() - this.#attemptStartedAt);
        this.#note(failure);
        this.#checkTime();
        const hasBudget = this.attempts === 1 || core.budget.spend();
        const limit = this.#limit;
        const remainingMs = Math.max(0, limit - performance.now());
        const decision = decide(failure, { number: this.attempts, remainingMs, hasBudget });
        if (decision === "fail") {
            throw toError(failure, this);
        }
        if (decision === "too_late") {
            throw this.#late();
        }
        this.#learn(failure);
        this.avoid = decision.step === "elsewhere" || decision.step === "refresh" ? this.address : undefined;
        this.turn++;
        await sleepUntil(Math.min(deadline.within(pauseMs(decision)), limit), [deadline.signal, core.pool.closed]);
        // A node refuses a request for an earlier keyspace of the name with NOT_READY.
        const mayBeReplaced = identity?.generation !== undefined && hasReason(failure, "NOT_READY");
        if (decision.step === "refresh" || mayBeReplaced) {
            // If the refresh fails, keep using the cached routes, unless the keyspace was deleted.
            const until = Math.min(deadline.within(core.settings.attemptTimeoutMs), limit);
            const found = await routes.refresh(until, deadline.signal);
            if (
                hasReason(failure, "SHARD_NOT_FOUND") &&
                found instanceof ErrorResponse &&
                found.reason === "KEYSPACE_NOT_FOUND"
            ) {
                throw found.toError(this);
            }
        }
        this.#checkTime();
    }

    #header(route: Route, choice: Choice, link: Link, until: number): pb.RequestHeader {
        const { core, wireName, identity } = this.#scope;
        const header = core.header(wireName, until);
        const { isRoutedByNode } = this.#operation;
        header.trace = this.#trace;
        if (identity?.generation !== undefined) {
            header.keyspaceIdentity = { id: identity.keyspaceId, generation: identity.generation };
        }
        if (!isRoutedByNode) {
            header.shardId = route.shard;
            header.epoch = route.epoch;
        }
        if (link.isConfirmed) {
            header.clusterId = "";
        }
        if (choice.nodeId === undefined || isRoutedByNode) {
            header.wrongNode = pb.WrongNode.WRONG_NODE_FORWARD;
        }
        if (this.write) {
            header.session = this.write.session();
            header.began = this.#began;
            header.seenTimestamp = core.seen;
        }
        return header;
    }

    #lane(route: Route): Lane {
        const isSpread = this.#operation.others?.some((key) => this.#scope.routes.known?.of(key) !== route);
        return isSpread || this.#operation.isRoutedByNode ? this.#scope.core.lane : route.lane;
    }

    /** The shard that holds the target; undefined if there are no routes, or a hole where it should be. */
    #locate(): Route | undefined {
        const { name, identity } = this.#scope;
        const routes = this.#scope.routes.known;
        // Nodes would refuse the request until its deadline.
        if (identity && routes?.supersede(identity)) {
            throw new KeyspaceReplacedError(name, this);
        }
        const { kind, target, others } = this.#operation;
        const route = typeof target === "string" ? routes?.at(target) : routes?.of(target);
        if (!(route && others) || kind === "write") {
            return route;
        }
        for (const key of others) {
            const other = routes?.of(key);
            if (!other) {
                return undefined;
            }
            if (other !== route) {
                throw new ServiceError("CROSS_SHARD", `the keys span shards ${route.shard} and ${other.shard}`, this);
            }
        }
        return route;
    }

    async #fetchRoute(until: number): Promise<Route | Failure> {
        const routes = await this.#scope.routes.refresh(until, this.#operation.deadline.signal);
        if (routes instanceof Failure) {
            return routes;
        }
        return (
            this.#locate() ??
            new ErrorResponse("NOT_READY", `keyspace "${this.#scope.name}" has no shard for the key yet`, NOT_READY_MS)
        );
    }

    #note(failure: Failure): void {
        const { kind, changesNothing } = this.#operation;
        if (kind === "write" && !changesNothing && this.#asked && failure.outcome === "UNKNOWN") {
            this.outcome = "UNKNOWN";
        }
        this.#troubles ??= new Troubles();
        this.#troubles.note(this.address ?? ROUTING, failure);
        if (failure instanceof ErrorResponse && failure.reason === "YIELDED") {
            // Nothing that was sent under its number will ever be applied: it begins again under another one.
            this.write?.finish();
            this.write = undefined;
            this.outcome = "NOT_APPLIED";
            this.#began = failure.began;
        }
        if (this.outcome !== "UNKNOWN") {
            this.#resend = undefined;
        }
    }

    /** Corrects the routes by what the failure says. */
    #learn(failure: Failure): void {
        if (failure instanceof ErrorResponse) {
            if (failure.hint) {
                this.#scope.routes.known?.merge(failure.hint);
            }
        } else if (this.#asked && this.#asked.node.standing() !== "beyond") {
            // A leader that was never reached may lead all the same; this one was.
            const route = this.#locate();
            if (route && route.leader === this.#asked.nodeId) {
                route.leader = 0n;
            }
        }
    }

    #checkTime(): void {
        const { deadline } = this.#operation;
        this.#scope.core.checkWanted(deadline.signal, this);
        if (this.#limit <= performance.now()) {
            throw this.#late();
        }
    }

    #late(): DeadlineError {
        const { at, timeoutMs } = this.#operation.deadline;
        const why = this.#troubles?.describe() ?? "";
        return this.#limit < at
            ? new DeadlineError(RESEND_TIMEOUT_MS, `${why}; ${NOT_RESENT}`, this)
            : new DeadlineError(timeoutMs, why, this);
    }
}
