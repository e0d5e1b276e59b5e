"""How many parts of a read of many keys are in flight."""

import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest

from fakes import PATIENT, Fake
from kv_client import ClosedError
from kv_client._fan_out import Demand, FanOut


@pytest.mark.parametrize(("nodes", "keys", "per_node"), [(3, 4096, 16), (16, 1, 8), (16, 4096, 4)])
def test_parts_in_flight_are_limited_by_node_and_by_bytes(nodes: int, keys: int, per_node: int) -> None:
    fan_out = FanOut[int]()
    for number in range(20 * nodes):
        fan_out.add(Demand(number // 20, keys), number)
    started = [demand for demand, _ in iter(fan_out.start, None)]
    assert Counter(demand.node for demand in started) == dict.fromkeys(range(nodes), per_node)
    fan_out.finish(started[0])
    assert [demand for demand, _ in iter(fan_out.start, None)] == started[:1]


def test_a_read_asks_48_shards_of_three_nodes_at_once_without_a_thread_for_each(fake: Fake) -> None:
    fake.endpoints = fake.tell("nodes 3 shards=48")["endpoints"]
    for number in range(48):
        fake.tell(f"reply n{number % 3 + 1} hold")
    threads_before = threading.active_count()
    with ThreadPoolExecutor(1) as caller:
        with fake.client() as client:
            read = caller.submit(client.get_many, [str(number) for number in range(1000)])
            assert len(set(fake.sent(48))) == 48
            assert threading.active_count() - threads_before < 24
        assert isinstance(read.exception(PATIENT), ClosedError)
