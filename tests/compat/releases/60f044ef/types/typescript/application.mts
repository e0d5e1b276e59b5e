// How applications use the types that 0.1.1 changed. Any type that hides adds or `release`, or is `any`, fails here.

import { type Batch, type Client, type Data, Keyspace, type Operation, type PinnedSnapshot } from "kv-client";

export const payment: Batch = { operations: [{ add: "ann", delta: -10, min: 0 }, { put: "receipt", value: "10" }] };

export function split(batch: Batch, writes: Operation[], counters: Data[]): void {
    batch.operations.map((operation) => {
        if ("put" in operation || "delete" in operation) {
            return writes.push(operation);
        }
        return "add" in operation ? counters.push(operation.add) : (operation satisfies never);
    });
}

export function keyOf(operation: Operation): Data {
    if ("put" in operation) {
        return operation.put;
    }
    return "delete" in operation ? operation.delete : (operation satisfies never);
}

export async function readOnce(client: Client): Promise<void> {
    let snapshot = await client.snapshot({ keepMs: 1000 });
    await client.get("ann", { read: snapshot });
    await snapshot.release().catch((error) => console.error(error));
    snapshot = await client.snapshot();
    const resource: { release(): Promise<void> } = snapshot;
    await resource.release();
}

export async function inContext(client: Client): Promise<bigint> {
    const { at, release } = await client.snapshot();
    await release({ timeoutMs: 1000 });
    await client.get("ann", { read: await client.snapshot() });
    await client.snapshot().then((snapshot) => snapshot.release());
    await Promise.all([client].map((each) => each.snapshot())).then(([first]) => first?.release());
    await (await client.snapshot.bind(client)({ keepMs: 1000 })).release();
    await (await client.snapshot.call(client, { keepMs: 1000 })).release();
    await (await retry(() => client.snapshot())).release();
    await (await retry(client.snapshot.bind(client))).release();
    return at;
}

declare function retry<T>(call: () => Promise<T>): Promise<T>;

export const taken = (snapshot: Awaited<ReturnType<Keyspace["snapshot"]>>): PinnedSnapshot => snapshot;
export const given = (snapshot: PinnedSnapshot): Awaited<ReturnType<Keyspace["snapshot"]>> => snapshot;
export const parameters: Parameters<Keyspace["snapshot"]> = [{ keepMs: 1000 }];

export const stub: Pick<Keyspace, "snapshot"> = {
    snapshot: async (options) => ({
        mode: "snapshot",
        at: BigInt(options?.keepMs ?? 0),
        release: async (call) => call?.signal?.throwIfAborted(),
    }),
};

export class Traced extends Keyspace {
    override async snapshot(...options: Parameters<Keyspace["snapshot"]>): Promise<PinnedSnapshot> {
        return await super.snapshot(...options);
    }
}
