// Transactional outbox: writes an order and its message atomically, and delivers each message at least once.

import type { Client } from "kv-client";

const OUTBOX = "{outbox}:";

async function place(kv: Client, id: number): Promise<void> {
    const placed = await kv.batch({
        conditions: [{ key: `order:${id}`, exists: false }],
        operations: [
            { put: `order:${id}`, value: "placed" },
            { put: OUTBOX + id, value: `order ${id} was placed` },
        ],
    });
    if (!placed.applied) {
        console.log(`order ${id} was placed before`);
    }
}

async function relay(kv: Client, send: (message: string) => void): Promise<void> {
    await using lock = await kv.lock("outbox");
    for await (const { key, value } of kv.scan({ prefix: OUTBOX })) {
        send(value.toString());
        // If this relay dies here, the next relay resends the message.
        const deleted = await kv.batch({ conditions: [lock.guard], operations: [{ delete: key }] });
        if (!deleted.applied) {
            throw new Error("the relay has lost its lock");
        }
    }
}

export async function outbox(kv: Client): Promise<void> {
    for (const id of [1001, 1002, 1001]) {
        await place(kv, id);
    }
    await relay(kv, (message) => console.log(`sent: ${message}`));
    console.log("the outbox is empty");
    await kv.batch({ operations: [{ delete: "order:1001" }, { delete: "order:1002" }] });
}
