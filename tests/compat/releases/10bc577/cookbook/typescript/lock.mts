// Workers take turns by a lock, and write on its guard.

import type { Client } from "kv-client";

const COUNT = "report:count";

async function addOne(kv: Client, owner: string): Promise<void> {
    await using held = await kv.lock("report", { owner });
    const count = Number((await kv.get(COUNT))?.value ?? 0);
    // A worker that was paused until it lost the lock writes nothing.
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
