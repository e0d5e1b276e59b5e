// Against one real node: keyspaces and consumer groups that are deleted and created again under their names.

import assert from "node:assert/strict";
import { test } from "node:test";
import { connect, type Keyspace, type KeyspaceKind } from "kv-client";
import { ADDRESS, kv } from "./real-node.mjs";
import { PATIENT, until } from "./support.mjs";

const REPLACED = { name: "ServiceError", reason: "REFUSED", message: /was deleted and created again/ };

/** Uses a client of its own, so that `kv` keeps its routes. */
async function recreate(name: string, keys: string[], kind: KeyspaceKind = "hash"): Promise<Keyspace> {
    await using operator = await connect(ADDRESS, PATIENT);
    await operator.deleteKeyspace(name);
    const keyspace = await operator.createKeyspace(name, { kind, shards: 1, retentionMs: 3_600_000 });
    await keyspace.batch({ operations: keys.map((put) => ({ put, value: "50" })) });
    return kv.keyspace(name);
}

test("the first read after a recreation finds the new keyspace, of either kind", async () => {
    const reads: ((keyspace: Keyspace) => Promise<number>)[] = [
        async (keyspace) => (await keyspace.scan().toArray()).length,
        async (keyspace) => (await keyspace.scanPage()).entries.length,
        async (keyspace) => (await keyspace.getMany(["a", "b"])).filter(Boolean).length,
        async (keyspace) => (await keyspace.deleteAll()).deleted,
        async (keyspace) => (await keyspace.transaction((tx) => tx.scan())).length,
        (keyspace) => keyspace.count(),
    ];
    for (const [index, read] of reads.entries()) {
        await (await recreate(`first${index}`, ["old"])).get("old");
        assert.equal(await read(await recreate(`first${index}`, ["a", "b"], "range")), 2, String(read));
    }
});

test("a scan does not continue in a later keyspace", async () => {
    const entries = (await recreate("scanned", ["a", "b"])).scan({ pageSize: 1 })[Symbol.asyncIterator]();
    await entries.next();
    await recreate("scanned", ["a", "b"]);
    await assert.rejects(entries.next(), REPLACED);
});

test("a read-only run on a snapshot does not continue in a later keyspace", async () => {
    const bank = await recreate("bank", ["ann", "bob"]);
    let runs = 0;
    const audit = bank.transaction(async (tx) => {
        const ann = await tx.get("ann");
        await (++runs === 1 ? bank.put("ann", "50") : recreate("bank", ["ann", "bob"]));
        return [ann, await tx.get("bob").catch(() => undefined)];
    });
    await assert.rejects(audit, REPLACED);
    assert.equal(runs, 2);
});

test("a member stays out of a later group with another definition, and rejoins one with its own", async () => {
    const shop = await recreate("shop", ["ready"]);
    const options = { partitions: 1, ttlMs: PATIENT.timeoutMs };
    const receiving = () => ({ signal: AbortSignal.timeout(PATIENT.timeoutMs) });
    await using old = await shop.consumer("mails", { ...options, prefix: "order/" });
    await shop.put("order/1", "");
    const held = await old.receive(receiving());

    // The state of a group that was deleted while its member's claims had expired, and was created for other keys.
    const replace = async (prefix: string) => {
        const rows = await shop.scan({ prefix: "consumer:{mails}" }).toArray();
        const watch = await shop.watch({ prefix });
        await watch.close();
        const created = [
            { put: "consumer:{mails}", value: `1 ${prefix}` },
            { put: "consumer:{mails}:part:0", value: watch.position },
        ];
        const others = rows.filter(({ key }) => !created.some(({ put }) => put === key.toString()));
        return await shop.batch({ operations: [...others.map(({ key }) => ({ delete: key })), ...created] });
    };
    const replaced = await replace("invoice/");
    await assert.rejects(async () => await held?.acknowledge(), { reason: "REFUSED" });
    await shop.put("invoice/1", "");
    await shop.put("order/2", "");
    for (const _ of [1, 2]) {
        await assert.rejects(old.receive(receiving()), { ...REPLACED, message: /leave it and join again/ });
    }
    assert.deepEqual((await shop.consumerState("mails"))?.members, []);
    assert.equal((await shop.get("consumer:{mails}:part:0"))?.version, replaced.applied && replaced.version);
    {
        await using current = await shop.consumer("mails", options);
        assert.equal(String((await current.receive(receiving()))?.events[0]?.key), "invoice/1");
    }

    await replace("order/");
    await shop.put("order/3", "");
    await until(
        async () => (await old.receive(receiving()).catch(() => undefined))?.events[0]?.key.toString() === "order/3",
    );
});
