// Orders: JSON values with a unique index, a paged index by time, a stock, and a worker that writes each receipt once.

import {
    type Client,
    type Consumer,
    type Keyspace,
    KvError,
    key,
    keyPrefix,
    OutOfBoundsError,
    splitKey,
} from "kv-client";

const STOCK = key("stock", "lamp");
const RECEIPTS = key("count", "receipts");

/** Returns false if another user has the address. */
function register(shop: Keyspace, name: string, email: string): Promise<boolean> {
    return shop.transaction(async (tx) => {
        if (await tx.get(key("by-email", email))) {
            return false;
        }
        tx.put(key("by-email", email), name);
        tx.put(key("user", name), JSON.stringify({ email }));
        return true;
    });
}

/** Returns false if the item is sold out. Concurrent orders do not conflict, because none reads the stock. */
async function place(shop: Keyspace, id: number, user: string, placedAt: Date): Promise<boolean> {
    try {
        await shop.transaction(async (tx) => {
            const { email } = JSON.parse(String((await tx.get(key("user", user)))?.value));
            tx.put(key("order", id), JSON.stringify({ id, user, email, item: "lamp" }));
            tx.put(key("by-user", user, placedAt, id), "");
            tx.add(STOCK, -1, { min: 0 });
        });
        return true;
    } catch (error) {
        if (error instanceof OutOfBoundsError) {
            return false;
        }
        throw error;
    }
}

async function counter(shop: Keyspace, name: string): Promise<number> {
    return Number((await shop.get(name))?.value ?? 0);
}

/** The receipts commit with the acknowledgement, so each is written and counted once. */
async function writeReceipts(shop: Keyspace, worker: Consumer, placed: number): Promise<void> {
    while ((await counter(shop, RECEIPTS)) < placed) {
        using delivery = await worker.receive();
        const receipts = (delivery?.events ?? []).map(({ value }) => {
            const { id, email } = JSON.parse(String(value));
            return { put: key("receipt", id), value: JSON.stringify({ order: id, to: email }) };
        });
        try {
            await delivery?.acknowledge({ operations: [...receipts, { add: RECEIPTS, delta: receipts.length }] });
        } catch (error) {
            // If the partition has moved, its changes are delivered again.
            if (!(error instanceof KvError && error.reason === "REFUSED")) {
                throw error;
            }
        }
    }
}

/** A web server would send each cursor to the browser, and receive it with the request for the next page. */
async function listNewestFirst(shop: Keyspace, user: string): Promise<void> {
    let cursor: string | undefined;
    do {
        const page = await shop.scanPage({ prefix: keyPrefix("by-user", user), limit: 2, reverse: true, cursor });
        const ids = page.entries.map((entry) => Number(splitKey(entry.key).at(-1)));
        if (ids.length > 0) {
            console.log(`${user}'s orders: ${ids.join(", ")}`);
        }
        cursor = page.cursor;
    } while (cursor);
}

async function run(shop: Keyspace, count: number): Promise<void> {
    await shop.put(STOCK, String(count - 1));
    await using worker = await shop.consumer("receipts", { prefix: keyPrefix("order") });
    const users = { ann: "ann@example.com", bob: "bob@example.com", eve: "ann@example.com" };
    for (const [name, email] of Object.entries(users)) {
        if (!(await register(shop, name, email))) {
            console.log(`${email} is taken`);
        }
    }
    let placed = 0;
    for (let id = 1; id <= count; id++) {
        const placedAt = new Date(Date.parse("2030-01-04T17:38:00Z") + id * 1000);
        if (await place(shop, id, id % 2 === 1 ? "ann" : "bob", placedAt)) {
            placed++;
        } else {
            console.log(`order ${id}: sold out`);
        }
    }
    await writeReceipts(shop, worker, placed);
    await worker.leave();
    console.log(`${await counter(shop, RECEIPTS)} receipts, ${await counter(shop, STOCK)} lamps left`);
    await listNewestFirst(shop, "ann");
}

/** With the name of an empty range keyspace, it places `count` orders there and leaves the data. */
export async function orders(kv: Client, keyspace?: string, count = "6"): Promise<void> {
    if (!/^[1-9]\d*$/.test(count)) {
        throw new RangeError("the number of orders must be a positive integer");
    }
    if (keyspace !== undefined) {
        return await run(kv.keyspace(keyspace), Number(count));
    }
    const shop = await kv.createKeyspace("cookbook-orders", { kind: "range", ifNotExists: true });
    try {
        await run(shop, Number(count));
    } finally {
        await kv.deleteKeyspace(shop.name);
    }
}
