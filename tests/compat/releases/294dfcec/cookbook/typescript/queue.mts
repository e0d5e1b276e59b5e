// A FIFO work queue. Claims are attached to the worker's lease, so a job becomes available again if its worker dies.

import { setTimeout } from "node:timers/promises";
import type { Client, Lease } from "kv-client";

const TAIL = "{jobs}:tail";
const JOB = "{jobs}:job:";
const CLAIM = "{jobs}:claim:";

interface Taken {
    readonly number: string;
    readonly work: string;
    /** The version of the claim key. */
    readonly version: bigint;
}

function push(kv: Client, work: string): Promise<void> {
    return kv.transaction(async (tx) => {
        const number = String(Number((await tx.get(TAIL))?.value ?? 0) + 1);
        tx.put(TAIL, number);
        tx.put(JOB + number.padStart(20, "0"), work);
    });
}

async function take(kv: Client, lease: Lease): Promise<Taken | undefined> {
    for await (const job of kv.scan({ prefix: JOB })) {
        const number = job.key.toString().slice(JOB.length);
        const claimed = await kv.batch({
            // Another worker may have finished it since the scan.
            conditions: [
                { key: CLAIM + number, exists: false },
                { key: job.key, exists: true },
            ],
            operations: [{ put: CLAIM + number, value: "", lease }],
        });
        if (claimed.applied) {
            return { number, work: job.value.toString(), version: claimed.version };
        }
    }
    return undefined;
}

/** Returns false if the claim was lost, which leaves the job to another worker. */
async function finish(kv: Client, { number, version }: Taken): Promise<boolean> {
    const operations = [{ delete: JOB + number }, { delete: CLAIM + number }];
    return (await kv.batch({ conditions: [{ key: CLAIM + number, version }], operations })).applied;
}

export async function queue(kv: Client): Promise<void> {
    await push(kv, "resize");
    await push(kv, "mail");

    const first = await kv.lease(10_000);
    const abandoned = await take(kv, first);
    await first.revoke();
    console.log(`first worker took ${abandoned?.work}, and died`);
    // The dead worker's claim is deleted within about a second.
    while (await kv.get(CLAIM + abandoned?.number)) {
        await setTimeout(50);
    }

    await using second = await kv.lease(10_000);
    for (let job = await take(kv, second); job; job = await take(kv, second)) {
        if (await finish(kv, job)) {
            console.log(`second worker did ${job.work}`);
        }
    }
    console.log("the queue is empty");
    await kv.delete(TAIL);
}
