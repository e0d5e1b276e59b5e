// Ledger: each transfer is one batch, which is applied at most once and never overdraws an account.

import { type Client, OutOfBoundsError } from "kv-client";

async function transfer(kv: Client, id: string, payer: string, payee: string, amount: bigint): Promise<string> {
    if (amount <= 0n) {
        throw new RangeError("the amount must be positive");
    }
    const record = `{bank}:transfer:${id}`;
    try {
        const paid = await kv.batch({
            conditions: [{ key: record, exists: false }],
            operations: [
                { put: record, value: `${payer} ${payee} ${amount}` },
                { add: `{bank}:account:${payer}`, delta: -amount, min: 0 },
                { add: `{bank}:account:${payee}`, delta: amount },
            ],
        });
        return paid.applied ? `${payer} has ${paid.values?.[0]}, ${payee} has ${paid.values?.[1]}` : "already applied";
    } catch (error) {
        if (error instanceof OutOfBoundsError) {
            return `${error.key} holds only ${error.current}`;
        }
        throw error;
    }
}

export async function ledger(kv: Client): Promise<void> {
    await kv.put("{bank}:account:ann", "100");
    for (const id of ["t1", "t1", "t2"]) {
        console.log(`${id}: ${await transfer(kv, id, "ann", "bob", 60n)}`);
    }
    const keys = ["{bank}:account:ann", "{bank}:account:bob", "{bank}:transfer:t1"];
    await kv.batch({ operations: keys.map((key) => ({ delete: key })) });
}
