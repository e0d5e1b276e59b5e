// Workers increment a counter under a lock.

import type { Client } from "kv-client";

const COUNT = "report:count";

async function addOne(kv: Client, owner: string): Promise<void> {
    await using held = await kv.lock("report", { owner });
    const count = Number((await kv.get(COUNT))?.value ?? 0);
    // If the worker lost the lock during a pause, the guard rejects the write.
    const written = await kv.batch({ conditions: [held.guard], operations: [{ put: COUNT, value: `${count + 1}` }] });
    if (!written.applied) {
        throw new Error(`${owner} has lost the lock`);
    }
}

export async function lock(kv: Client): Promise<void> {
    const workers = ["worker 1", "worker 2", "worker 3"];
    await Promise.all(workers.map((worker) => addOne(kv, worker)));
    console.log(`${workers.length} workers counted to ${(await kv.get(COUNT))?.value}`);
    await kv.delete(COUNT);
}
