// Runs the named recipe against the nodes in KV_ENDPOINTS.

import { type Client, connect } from "kv-client";
import { cache } from "./cache.mjs";
import { configuration } from "./configuration.mjs";
import { leaderboard } from "./leaderboard.mjs";
import { ledger } from "./ledger.mjs";
import { lock } from "./lock.mjs";
import { outbox } from "./outbox.mjs";
import { queue } from "./queue.mjs";

const recipes = new Map<string | undefined, (kv: Client) => Promise<void>>(
    Object.entries({ lock, queue, cache, leaderboard, configuration, outbox, ledger }),
);

const recipe = recipes.get(process.argv[2]);
if (recipe) {
    await using kv = await connect(process.env.KV_ENDPOINTS ?? "127.0.0.1:7001");
    await recipe(kv);
} else {
    console.error(`say a recipe: ${[...recipes.keys()].join(", ")}`);
    process.exitCode = 2;
}
