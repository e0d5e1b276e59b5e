// How applications use the types that 0.1.1 changed.
//
// The release's own programs wrote `Batch` for `Batch<Operation>`. No type of that name serves both them and the
// programs of 0.1.1: see docs/testing/compatibility.md.

import type { Batch, Client, Data, Keyspace, Operation, Snapshot } from "kv-client";

export function keysOf(batch: Batch<Operation>): Data[] {
    return batch.operations.map((operation) => ("put" in operation ? operation.put : operation.delete));
}

export function withOutbox(batch: Batch<Operation>): Operation[] {
    return [...batch.operations, { put: "outbox/1", value: "changed" }];
}

export async function write(client: Client, batch: Batch<Operation>): Promise<boolean> {
    const extended: Batch = { ...batch, operations: withOutbox(batch) };
    return (await client.batch(batch)).applied && (await client.batch(extended)).applied;
}

export async function resume(client: Client, at?: bigint): Promise<Snapshot> {
    let snapshot: Snapshot = await client.snapshot();
    if (at !== undefined) {
        snapshot = { mode: "snapshot", at };
    }
    return snapshot;
}

export const stub: Pick<Keyspace, "snapshot"> = {
    snapshot: async (options) => ({ mode: "snapshot", at: BigInt(options?.keepMs ?? 0) }),
};

export function replaceSnapshots(client: Client, fixed: Snapshot): void {
    client.snapshot = async () => fixed;
}
