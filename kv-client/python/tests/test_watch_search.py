"""When a certificate from an unknown CA ends the search for a node that serves a watch."""

import pytest

from kv_client._failure import Failure, Silence, not_ready, silent
from kv_client._requests.watch_search import Search

ANSWERS = {"k": Failure("no such keyspace", "KEYSPACE_NOT_FOUND"), "r": not_ready("it starts")}


def end_of(rounds: list[str]) -> int | None:
    """Each round is a second, and has a letter for each node: `c` for a certificate from an unknown CA."""
    search = Search()
    for second, letters in enumerate(rounds):
        untrusted = silent(Silence.UNREACHABLE, "unknown CA") if "c" in letters else None
        if search.after_round([ANSWERS.get(letter) for letter in letters], untrusted, second):
            return second
    return None


@pytest.mark.parametrize(("letters", "end"), [("ccc", 10), ("-c-", 10), ("cr-", None), ("---", None)])
def test_an_unknown_ca_ends_a_search_only_after_ten_seconds_without_an_answer(letters: str, end: int | None) -> None:
    assert end_of([letters] * 30) == end


@pytest.mark.parametrize("letters", ["---", "cr-", "ck-"])
def test_an_answer_or_an_outage_restarts_the_time_of_an_unknown_ca(letters: str) -> None:
    assert end_of(["c--"] * 10 + [letters] + ["c--"] * 30) == 21
