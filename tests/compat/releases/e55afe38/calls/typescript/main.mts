// Uses the calls that release e55afe38 added to the TypeScript client, and prints OK.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { AlreadyExistsError, type CreateKeyspaceOptions, connect, type KeyspaceInfo, type KeyspaceKind } from "kv-client";

const { KV_ENDPOINTS = "", CA_FILE = "", TOKEN_FILE = "" } = process.env;
const tls = { ca: readFileSync(CA_FILE) };
await using client = await connect(KV_ENDPOINTS, { tls, tokenFile: TOKEN_FILE, timeoutMs: 60_000 });

const kind: KeyspaceKind = "range";
const options: CreateKeyspaceOptions = { kind, splitKeys: ["m"], replicas: 3, retentionMs: 3_600_000 };
const users = await client.createKeyspace("users", options);
await client.createKeyspace("users", { kind, ifNotExists: true });
await assert.rejects(client.createKeyspace("users", { kind: "hash", shards: 1 }), AlreadyExistsError);
const info: KeyspaceInfo | undefined = (await client.keyspaces()).find(({ name }) => name === "users");
assert.deepEqual([info?.kind, info?.shards, info?.replicas, info?.retentionMs], [kind, 2, 3, 3_600_000]);

for (const key of ["ann:name", "ann:mail", "zoe:name"]) await users.put(key, "1");
assert.equal((await users.scan({ pattern: "*:name" }).toArray()).length, 2);
assert.equal(await users.count({ pattern: "*:mail" }), 1);

assert.equal(await client.deleteKeyspace("users"), true);
assert.equal(await client.deleteKeyspace("nowhere"), false);
console.log("OK");
