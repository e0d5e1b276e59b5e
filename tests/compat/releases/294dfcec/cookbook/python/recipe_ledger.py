"""Ledger: each transfer is one batch, which is applied at most once and never overdraws an account."""

import os

from kv_client import Add, Client, Condition, Delete, OutOfBoundsError, Put


def transfer(client: Client, transfer_id: str, payer: str, payee: str, amount: int) -> str:
    if amount <= 0:
        raise ValueError("the amount must be positive")
    record = f"{{bank}}:transfer:{transfer_id}"
    try:
        paid = client.batch(
            [
                Put(record, f"{payer} {payee} {amount}"),
                Add(f"{{bank}}:account:{payer}", -amount, min=0),
                Add(f"{{bank}}:account:{payee}", amount),
            ],
            when=[Condition(record, exists=False)],
        )
    except OutOfBoundsError as error:
        return f"{error.key.decode()} holds only {error.current}"
    return f"{payer} has {paid.values[0]}, {payee} has {paid.values[1]}" if paid else "already applied"


with Client(os.environ.get("KV_ENDPOINTS", "127.0.0.1:7001")) as client:
    client.put("{bank}:account:ann", "100")
    for transfer_id in ("t1", "t1", "t2"):
        print(f"{transfer_id}: {transfer(client, transfer_id, 'ann', 'bob', 60)}")
    client.batch([Delete("{bank}:account:ann"), Delete("{bank}:account:bob"), Delete("{bank}:transfer:t1")])
