// Runs the named recipe against the nodes in KV_ENDPOINTS.

import { type Client, connect } from "kv-client";
import { cache } from "./cache.mjs";
import { configuration } from "./configuration.mjs";
import { leaderboard } from "./leaderboard.mjs";
import { ledger } from "./ledger.mjs";
import { lock } from "./lock.mjs";
import { orders } from "./orders.mjs";
import { outbox } from "./outbox.mjs";
import { queue } from "./queue.mjs";

const recipes = new Map<string | undefined, (kv: Client, ...given: string[]) => Promise<void>>(
    Object.entries({ lock, queue, cache, leaderboard, configuration, outbox, ledger, orders }),
);

const [name, ...given] = process.argv.slice(2);
const recipe = recipes.get(name);
if (recipe) {
    // The client's retries then outlast the failure of a node.
    await using kv = await connect(process.env.KV_ENDPOINTS ?? "127.0.0.1:7001", { timeoutMs: 60_000 });
    await recipe(kv, ...given);
} else {
    console.error(`say a recipe: ${[...recipes.keys()].join(", ")}`);
    process.exitCode = 2;
}
