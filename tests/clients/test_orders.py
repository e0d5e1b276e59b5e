"""The cookbook's recipe `orders` in each language, while nodes are killed."""

import json
import os
import signal
import subprocess
import tempfile
import time
import unittest
from datetime import UTC, datetime, timedelta
from itertools import batched, cycle

from drivers import CHOSEN, COOKBOOKS, Handle, clients, create_keyspace, delete_keyspace, endpoints, nodes
from nodes import WAIT_SECONDS, Node, await_recovery
from tiers import long_tier

ORDERS = 1200
# The last order finds no stock.
PLACED = range(1, ORDERS)
FIRST_TIME = datetime(2030, 1, 4, 17, 38, tzinfo=UTC)
STOCK, RECEIPTS = "stock/lamp", "count/receipts"
# Puts the index, the group, the orders and the stock into different shards.
SPLIT_KEYS = ("c", "o", "s")
# The steps after which a node is killed: three times during the orders, and once after the first receipt.
KILL_AFTER = (ORDERS // 5, 2 * ORDERS // 5, 3 * ORDERS // 5, len(PLACED) + 1)


def expected_rows() -> dict[str, object]:
    """All of the user's keys, with JSON values parsed."""
    rows: dict[str, object] = {STOCK: "0", RECEIPTS: str(len(PLACED))}
    for user in ("ann", "bob"):
        rows |= {f"user/{user}": {"email": f"{user}@example.com"}, f"by-email/{user}@example.com": user}
    for number in PLACED:
        user = "ann" if number % 2 else "bob"
        email, placed_at = f"{user}@example.com", FIRST_TIME + timedelta(seconds=number)
        rows[f"order/{number:020}"] = {"id": number, "user": user, "email": email, "item": "lamp"}
        rows[f"by-user/{user}/{placed_at:%Y%m%dT%H%M%S.%fZ}/{number:020}"] = ""
        rows[f"receipt/{number:020}"] = {"order": number, "to": email}
    return rows


def expected_output() -> list[str]:
    pages = batched((str(number) for number in reversed(PLACED) if number % 2), 2, strict=False)
    summary = ["ann@example.com is taken", f"order {ORDERS}: sold out", f"{len(PLACED)} receipts, 0 lamps left"]
    return summary + [f"ann's orders: {', '.join(page)}" for page in pages]


def stored_rows(shop: Handle) -> dict[str, object]:
    values = {entry["key"]: entry["value"] for entry in shop.call("scan", user_keys_only=True)["entries"]}
    return {key: json.loads(value) if value.startswith("{") else value for key, value in values.items()}


def steps(shop: Handle) -> int:
    """The number of orders and receipts so far."""
    return len(PLACED) - int(shop.value(STOCK) or len(PLACED)) + int(shop.value(RECEIPTS) or 0)


def await_steps(shop: Handle, program: subprocess.Popen[bytes], least: int) -> None:
    """Polls without a pause, so that the program has not gone much further."""
    deadline = time.monotonic() + WAIT_SECONDS
    while (status := program.poll()) in (None, 0) and steps(shop) < least:
        assert status is None and time.monotonic() < deadline, f"the program did not reach step {least}"
    assert not status, f"the program ended with {status}"


def crash(node: Node, shop: Handle, program: subprocess.Popen[bytes]) -> None:
    """Kills a node, and restarts it once the program has continued without it."""
    node.kill()
    try:
        await_steps(shop, program, min(steps(shop) + 10, 2 * len(PLACED)))
        # Otherwise the program could finish before the next kill.
        program.send_signal(signal.SIGSTOP)
    finally:
        node.start()
        node.await_probes()
        program.send_signal(signal.SIGCONT)


@long_tier("kills nodes four times for each language")
class Orders(unittest.TestCase):
    """The indexes, the stock and the receipts are exact."""

    def test_the_recipe_is_exact_while_nodes_are_killed(self) -> None:
        self.addCleanup(await_recovery, nodes())
        for language in CHOSEN:
            if language in COOKBOOKS:
                with self.subTest(language):
                    self.check(language)

    def check(self, language: str) -> None:
        keyspace = create_keyspace("--range", *(f"--split={key}" for key in SPLIT_KEYS))
        self.addCleanup(delete_keyspace, keyspace)
        shop, output = clients()[0].within(keyspace), self.enterContext(tempfile.TemporaryFile("w+"))
        variables = os.environ | {"KV_ENDPOINTS": ",".join(endpoints(nodes()))}
        program = subprocess.Popen([COOKBOOKS[language], "orders", keyspace, str(ORDERS)], env=variables, stdout=output)
        self.enterContext(program)
        self.addCleanup(program.kill)
        for step, node in zip(KILL_AFTER, cycle(nodes())):
            await_steps(shop, program, step)
            crash(node, shop, program)
        self.assertEqual(program.wait(WAIT_SECONDS), 0)
        output.seek(0)
        self.assertEqual(output.read().splitlines(), expected_output())
        self.assertEqual(stored_rows(shop), expected_rows())
