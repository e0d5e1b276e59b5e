"""The pure parts decide as those of the Rust client do (kv-client/spec/vectors)."""

import json
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest

from kv_client import Entry, Event, InvalidRequestError, KeyPart, key, key_prefix, split_key
from kv_client._budget import Budget
from kv_client._connection.circuit import Circuit
from kv_client._connection.timeouts import next_setup_timeout, next_timeout, silence_check_delay, size_allowance
from kv_client._consumer.group import deliverable
from kv_client._consumer.partition import redelivery_backoff
from kv_client._failure import Failure, Silence, decode, silent
from kv_client._generated import messages as pb
from kv_client._glob import Glob
from kv_client._keys import KeyRange, Layout, slot
from kv_client._positions import Positions
from kv_client._requests.lock import read_claims
from kv_client._requests.scan import decode_cursor, encode_cursor
from kv_client._retry import decide
from kv_client._session import Lane, Write


def cases(name: str) -> list[dict[str, Any]]:
    found: list[dict[str, Any]] = json.loads((Path(__file__).parents[2] / f"spec/vectors/{name}.json").read_text())
    assert found
    return found


def failure(case: dict[str, Any]) -> Failure:
    if "silence" in case:
        return silent(Silence(case["silence"]), "")
    return decode(pb.Failure.FromString(bytes.fromhex(case["failure"])))


def test_keys_get_the_same_slots_and_encodings() -> None:
    for case in cases("keys"):
        key = bytes.fromhex(case["key"])
        encoded = [Layout(case["keyspace_id"], hashed).encode(key).hex() for hashed in (True, False)]
        assert [slot(key), *encoded] == [case["slot"], case["hashed"], case["ranged"]]


def test_patterns_match_the_same_keys() -> None:
    for case in cases("patterns"):
        glob = Glob(bytes.fromhex(case["pattern"]))
        keys = case["matching"] + case["others"]
        assert [key for key in keys if glob.matches(bytes.fromhex(key))] == case["matching"], case["pattern"]


def test_errors_are_read_the_same() -> None:
    for case in cases("errors"):
        told = failure(case)
        after = None if told.retry_after is None else round(told.retry_after * 1000)
        read = {"reason": told.reason, "outcome": told.outcome.value, "retry": told.retry.value}
        assert case | read | {"retry_after_ms": after} == case


def test_failed_attempts_get_the_same_decisions() -> None:
    for case in cases("retry"):
        step, least, window = decide(failure(case), case["attempt"], case["remaining_ms"] / 1000, case["budget"])
        expected = case["decision"], case.get("least_ms", 0), case.get("window_ms", 0)
        assert (step.value, round(least * 1000), round(window * 1000)) == expected, case


def test_writes_get_the_same_numbers() -> None:
    for case in cases("sessions"):
        lane = Lane()
        writes: dict[str, Write] = {}
        clients: dict[bytes, int] = {}
        for step in case["steps"]:
            if "begin" in step:
                writes[step["begin"]] = lane.begin()
            elif "finish" in step:
                writes[step["finish"]].finish()
            elif "pass" in step:
                for _ in range(step["pass"]):
                    lane.begin().finish()
            else:
                write = writes[step["look"]]
                seen = clients.setdefault(write.numbers.client_id, len(clients)), write.sequence, write.numbers.lowest
                assert seen == (step["client"], int(step["sequence"]), int(step["lowest_unfinished"]))


def test_a_circuit_admits_the_same() -> None:
    for case in cases("circuit"):
        circuit = Circuit()
        for step in case["steps"]:
            if step["do"] == "fail":
                circuit.failed(step["at_ms"] / 1000, 0)
            elif step["do"] == "succeed":
                circuit.succeeded()
            else:
                assert circuit.admit(step["at_ms"] / 1000).value == step["admission"], step


def test_the_budget_grants_the_same() -> None:
    for case in cases("budget"):
        budget = Budget()
        for step in case["steps"]:
            for _ in range(step.get("earn", 0)):
                budget.earn()
            assert sum(budget.spend() for _ in range(step.get("spend", 0))) == step.get("granted", 0)


def test_the_same_claims_hold_a_lock() -> None:
    for case in cases("locks"):
        claims = read_claims(Entry(b"", claim["value"].encode(), int(claim["token"])) for claim in case["claims"])
        assert [str(claim.token) for claim in claims if claim.holds] == case["holders"]


def test_consumers_receive_the_same_keys() -> None:
    for case in cases("consumers"):
        events = deliverable([Event(key.encode(), None, 1) for key in case["commit"]])
        assert [event.key.decode() for event in events] == case["delivered"]


def test_released_deliveries_return_after_the_same_pauses() -> None:
    for case in cases("redelivery"):
        assert round(redelivery_backoff(case["attempt"]) * 1000) == case["delay_ms"]


def test_cursors_have_the_same_text() -> None:
    for case in cases("cursors"):
        if case["bytes"] is None:
            with pytest.raises(InvalidRequestError, match="cursor"):
                decode_cursor(case["text"])
        else:
            assert decode_cursor(case["text"]).hex() == case["bytes"]
            assert encode_cursor(bytes.fromhex(case["bytes"])) == case["text"]


def key_part(part: dict[str, str]) -> KeyPart:
    if "time" in part:
        return datetime.fromisoformat(part["time"])
    return int(part["integer"]) if "integer" in part else part["string"]


def test_ordered_keys_are_built_and_split_the_same() -> None:
    for case in cases("ordered_keys"):
        if "parts" not in case and case["split"] is None:
            with pytest.raises(InvalidRequestError):
                split_key(bytes.fromhex(case["bytes"]))
        elif "parts" not in case:
            assert split_key(bytes.fromhex(case["bytes"])) == case["split"]
        elif case["key"] is None:
            # Python itself refuses some of the times.
            with pytest.raises(ValueError, match=r"parts|year"):
                key(*map(key_part, case["parts"]))
        else:
            parts = list(map(key_part, case["parts"]))
            assert (key(*parts), key_prefix(*parts)) == (case["key"], case["key"] + "/")
            assert split_key(case["key"]) == split_key(case["key"].encode()) == case["split"]


@pytest.mark.parametrize("part", [True, 1.0, b"a", None, "\ud800", datetime(2030, 1, 4), datetime(2030, 1, 4).date()])
def test_an_ordered_key_refuses_other_parts(part: Any) -> None:  # noqa: ANN401 - as an untyped caller passes it
    with pytest.raises(InvalidRequestError, match="parts"):
        key("a", part)


def test_positions_are_stored_the_same() -> None:
    for case in cases("positions"):
        positions = Positions()
        for part in case["reached"]:
            positions.reach(KeyRange(bytes.fromhex(part["start"]), bytes.fromhex(part["end"])), int(part["place"]))
        assert bytes(positions).hex() == case["stored"]
        assert bytes(Positions.stored(bytes(positions))).hex() == case["stored"]


def test_timeouts_grow_after_slow_attempts_and_with_the_size_of_a_request() -> None:
    for case in cases("timeouts"):
        timeout, elapsed = case["timeout_ms"] / 1000, case["elapsed_ms"] / 1000
        assert next_timeout(timeout, elapsed) * 1000 == case["next_ms"]
        assert next_setup_timeout(timeout, elapsed) * 1000 == case["next_setup_ms"]
    for case in cases("sizes"):
        assert size_allowance(case["bytes"]) * 1000 == case["allowance_ms"]


def test_silent_streams_are_checked_at_the_same_times() -> None:
    for case in cases("silence"):
        assert round(silence_check_delay(case["silence_ms"] / 1000) * 1000) == case["delay_ms"]
