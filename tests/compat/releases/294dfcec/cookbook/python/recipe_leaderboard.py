"""A leaderboard: scores by player, and an index whose keys sort by descending score."""

import os

from kv_client import Client, Delete, Transaction


def rank(name: str, points: int) -> str:
    return f"{{board}}:rank:{9_999_999_999 - points:010}:{name}"


def award(client: Client, name: str, more: int) -> None:
    def move(board: Transaction) -> None:
        found = board.get(f"{{board}}:score:{name}")
        points = int(found.value) if found else 0
        board.delete(rank(name, points))
        board.put(rank(name, points + more), str(points + more))
        board.put(f"{{board}}:score:{name}", str(points + more))

    client.transaction(move)


with Client(os.environ.get("KV_ENDPOINTS", "127.0.0.1:7001")) as client:
    for name, points in [("ada", 30), ("bob", 50), ("cy", 20), ("dee", 10), ("ada", 40)]:
        award(client, name, points)
    for place, entry in enumerate(client.scan("{board}:rank:", limit=3), start=1):
        print(f"{place}. {entry.key.decode().split(':', 3)[3]} {entry.text}")
    client.batch(Delete(entry.key) for entry in client.scan("{board}:", keys_only=True))
