// Deadlines, and waits that end on a timeout or an abort signal. Times use performance.now().
//
// Invariants: a finished wait leaves no timer or listener; the rejection of a promise that lost a race is still
// handled.

/** Node fires a timer of more than this at once. */
const TIMER_MS_MAX = 2 ** 31 - 1;

export type Signals = readonly (AbortSignal | undefined)[];

/** When a call ends: at a moment, or earlier by its caller's signal. */
export class Deadline {
    readonly at: number;
    readonly timeoutMs: number;
    readonly signal: AbortSignal | undefined;

    constructor(timeoutMs: number, signal?: AbortSignal) {
        this.at = performance.now() + timeoutMs;
        this.timeoutMs = timeoutMs;
        this.signal = signal;
    }

    get remainingMs(): number {
        return Math.max(0, this.at - performance.now());
    }

    /** The moment at which a step ends that may take so long. */
    within(mostMs: number): number {
        return Math.min(this.at, performance.now() + mostMs);
    }
}

const listeners = new WeakMap<AbortSignal, Set<() => void>>();

/**
 * Has a function called when a signal aborts, and gives what undoes that. Thousands of calls may share a signal, which
 * gets one listener for all: Node warns of more than ten, and searches through them for each one that is added.
 */
export function onAbort(signal: AbortSignal, listener: () => void): () => void {
    const all = listeners.get(signal) ?? new Set();
    if (all.size === 0) {
        listeners.set(signal, all);
        signal.addEventListener("abort", tellListeners);
    }
    all.add(listener);
    return () => {
        if (all.delete(listener) && all.size === 0) {
            signal.removeEventListener("abort", tellListeners);
        }
    };
}

function tellListeners(this: AbortSignal): void {
    for (const listener of listeners.get(this) ?? []) {
        listener();
    }
}

/** What the promise gives, or undefined if the moment comes or a signal aborts before. */
export function race<T>(promise: Promise<T> | undefined, until: number, signals: Signals): Promise<T | undefined> {
    return new Promise((resolve, reject) => {
        let timer: NodeJS.Timeout | undefined;
        const end = (result?: T): void => {
            leave();
            resolve(result);
        };
        const undo = signals.map((signal) => signal && onAbort(signal, () => end()));
        const leave = (): void => {
            clearTimeout(timer);
            for (const remove of undo) {
                remove?.();
            }
        };
        // Timers go by a coarser clock, and may be a little early.
        const look = (): void => {
            const left = until - performance.now();
            if (left <= 0 || signals.some((signal) => signal?.aborted)) {
                end();
            } else {
                timer = setTimeout(look, Math.min(Math.ceil(left), TIMER_MS_MAX));
            }
        };
        promise?.then(end, (error: unknown) => {
            leave();
            reject(error);
        });
        look();
    });
}

export function sleepUntil(deadline: number, signals: Signals): Promise<undefined> {
    return race<undefined>(undefined, deadline, signals);
}

/** Runs tasks until one ends or a signal aborts, then aborts the others and waits for them, ignoring their errors. */
export async function firstOf(
    signals: Signals,
    tasks: readonly ((signal: AbortSignal) => Promise<void>)[],
): Promise<void> {
    const ending = new AbortController();
    const running = tasks.map((task) => task(ending.signal));
    try {
        await race(Promise.race(running), Number.POSITIVE_INFINITY, signals);
    } finally {
        ending.abort();
        await Promise.allSettled(running);
    }
}

/** A condition variable: `notify` wakes all current waiters. */
export class Notifier {
    #next = new AbortController();

    notify(): void {
        // A reason of its own saves the stack trace of the default one.
        this.#next.abort("notified");
        this.#next = new AbortController();
    }

    wait(signals: Signals): Promise<undefined> {
        return sleepUntil(Number.POSITIVE_INFINITY, [this.#next.signal, ...signals]);
    }
}

/** For `catch`, where a failure changes nothing. */
export function ignore(): undefined {
    return undefined;
}
