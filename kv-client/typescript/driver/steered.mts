// An interactive transaction, whose function waits for the driver's "end" command.

import type { ActiveTransaction, CallOptions, Keyspace } from "kv-client";

export type State = { state: "running" } | { state: "failed" } | { state: "committed"; version: bigint };

class CallersError extends Error {}

export class Steered {
    #run: { transaction: ActiveTransaction; end: (fails: boolean) => void } | undefined;
    #onRun: (() => void) | undefined;
    #ended: Promise<State> | undefined;

    get transaction(): ActiveTransaction {
        if (!this.#run) {
            throw new Error("the transaction has not begun");
        }
        return this.#run.transaction;
    }

    begin(keyspace: Keyspace, options: CallOptions): Promise<State> {
        const running = this.#nextRun();
        const work = async (transaction: ActiveTransaction): Promise<void> => {
            const fails = await new Promise<boolean>((end) => {
                this.#run = { transaction, end };
                this.#onRun?.();
            });
            if (fails) {
                throw new CallersError();
            }
        };
        this.#ended = keyspace.transactionWithVersion(work, options).then(
            ({ version }) => ({ state: "committed", version }),
            (error) => (error instanceof CallersError ? { state: "failed" } : Promise.reject(error)),
        );
        return Promise.race([this.#ended, running]);
    }

    end(fails: boolean): Promise<State> {
        const running = this.#nextRun();
        this.#run?.end(fails);
        return Promise.race([this.#ended ?? running, running]);
    }

    #nextRun(): Promise<State> {
        return new Promise((resolve) => {
            this.#onRun = () => resolve({ state: "running" });
        });
    }
}
