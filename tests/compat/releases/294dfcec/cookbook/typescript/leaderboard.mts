// A leaderboard: scores by player, and an index whose keys sort by descending score. A transaction updates both.

import type { Client } from "kv-client";

const BOARD = "{board}:";
const RANK = `${BOARD}rank:`;

function rankKey(name: string, points: number): string {
    return `${RANK}${String(9_999_999_999 - points).padStart(10, "0")}:${name}`;
}

function award(kv: Client, name: string, more: number): Promise<void> {
    return kv.transaction(async (tx) => {
        const before = Number((await tx.get(`${BOARD}score:${name}`))?.value ?? 0);
        const points = before + more;
        tx.delete(rankKey(name, before));
        tx.put(rankKey(name, points), String(points));
        tx.put(`${BOARD}score:${name}`, String(points));
    });
}

export async function leaderboard(kv: Client): Promise<void> {
    await award(kv, "ada", 30);
    await award(kv, "bob", 50);
    await award(kv, "cy", 20);
    await award(kv, "dee", 10);
    await award(kv, "ada", 40);

    let place = 0;
    for await (const { key, value } of kv.scan({ prefix: RANK, limit: 3 })) {
        console.log(`${++place}. ${key.toString().slice(rankKey("", 0).length)} ${value}`);
    }

    const all = await kv.scan({ prefix: BOARD, keysOnly: true }).toArray();
    await kv.batch({ operations: all.map(({ key }) => ({ delete: key })) });
}
