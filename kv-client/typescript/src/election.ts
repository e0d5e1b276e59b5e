// Leader elections. The leader is the holder of the exclusive lock with the election's name, in every language.
//
// Not here: the queue of candidates (lock).

import { checkOptions, checkSignal, checkText } from "./arguments.js";
import type { Claim } from "./claims.js";
import type { CallOptions } from "./data.js";
import { AbortError, invalid } from "./errors.js";
import { FIELDS } from "./fields.js";
import { withJson } from "./json.js";
import { type Lock, type LockOptions, Queue } from "./lock.js";
import type { Scope } from "./scope.js";
import { onAbort } from "./waiting.js";

export interface Leader {
    /** The value that the leader campaigned with. */
    readonly value: string;
    /** The fencing token, which is higher for each later leader. */
    readonly token: bigint;
}

export type CampaignOptions = Omit<LockOptions, "mode" | "owner">;

/** A leader election. Candidates of all languages, and `kvctl elect`, lead in the order in which they campaigned. */
export class Election {
    readonly name: string;
    readonly #scope: Scope;

    /** @internal */
    constructor(scope: Scope, name: string) {
        this.name = checkText("name", name);
        this.#scope = scope;
    }

    /** Waits to be elected. Observers see `value`, such as this process's address. Releasing the lock resigns. */
    async campaign(value: string, options: CampaignOptions = {}): Promise<Lock> {
        checkOptions(options, FIELDS.campaign);
        if (typeof value !== "string") {
            throw invalid("value", "must be a string");
        }
        return await new Queue(this.#scope, this.name, options).lock({ ...options, owner: value });
    }

    /** Returns the current leader, or undefined if there is no candidate. */
    async leader(options: CallOptions = {}): Promise<Leader | undefined> {
        checkOptions(options, FIELDS.call);
        return leaderOf(await new Queue(this.#scope, this.name, options).claims());
    }

    /** Follows the leader without campaigning. */
    observe(options: Pick<CallOptions, "signal"> = {}): LeaderWatch {
        checkOptions(options, FIELDS.signal);
        return new LeaderWatch(this.#scope, this.name, checkSignal(options.signal));
    }
}

/**
 * Yields the current leader and then each change, with undefined for no leader. A slow reader skips past terms. Leaving
 * a `for await` loop closes the watch.
 */
export class LeaderWatch implements AsyncIterableIterator<Leader | undefined>, AsyncDisposable {
    readonly #stopping = new AbortController();
    readonly #leaders: AsyncGenerator<Leader | undefined, undefined, undefined>;

    /** @internal */
    constructor(scope: Scope, name: string, signal: AbortSignal | undefined) {
        this.#leaders = this.#follow(scope, name, signal);
    }

    next(): Promise<IteratorResult<Leader | undefined, undefined>> {
        return this.#leaders.next();
    }

    return(): Promise<IteratorResult<Leader | undefined, undefined>> {
        this.#stopping.abort();
        return this.#leaders.return(undefined);
    }

    /** Ends any loop that is waiting for the next leader. */
    async close(): Promise<void> {
        await this.return();
    }

    [Symbol.asyncIterator](): this {
        return this;
    }

    [Symbol.asyncDispose](): Promise<void> {
        return this.close();
    }

    async *#follow(scope: Scope, name: string, signal?: AbortSignal): AsyncGenerator<Leader | undefined, undefined> {
        scope.core.checkWanted(signal);
        const unlisten = signal && onAbort(signal, () => this.#stopping.abort(signal.reason));
        let last: bigint | undefined | "unknown" = "unknown";
        try {
            for await (const claims of new Queue(scope, name, { signal: this.#stopping.signal }).changes()) {
                const leader = leaderOf(claims);
                if (leader?.token !== last) {
                    last = leader?.token;
                    yield leader;
                }
            }
        } catch (error) {
            if (signal?.aborted || !(error instanceof AbortError)) {
                throw error;
            }
        } finally {
            unlisten?.();
        }
    }
}

function leaderOf(claims: readonly Claim[]): Leader | undefined {
    const holder = claims.find(({ holds }) => holds);
    return holder && withJson({ value: holder.owner, token: holder.token });
}
