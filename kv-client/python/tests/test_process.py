"""A client across forks, and what is left of it after it was closed."""

import sys
from pathlib import Path

import pytest

from fakes import ADDRESS, Fake, python

PROGRAMS = Path(__file__).with_name("programs.py")


def play(name: str, fake: Fake) -> None:
    said = python("-W", "ignore::DeprecationWarning", PROGRAMS, name, fake.endpoints[0]).stderr
    assert not any(word in said for word in ("Traceback", "Exception", "Warning", "Task")), said


@pytest.mark.parametrize("name", ["blocking", "in_a_loop"])
def test_each_child_has_sessions_of_its_own_and_the_parent_goes_on_with_its(name: str, fake: Fake) -> None:
    play(name, fake)
    numbers = [line.partition("client=")[2] for line in fake.sent(4)]
    assert numbers == ["0 seq=1", "1 seq=1", "2 seq=1", "0 seq=2"]


def test_writes_that_are_in_flight_at_a_fork_are_applied_once(fake: Fake) -> None:
    play("under_load", fake)


def test_a_lock_stays_with_the_parent_when_the_child_ends(fake: Fake) -> None:
    play("with_a_lock", fake)


@pytest.mark.usefixtures("real")
@pytest.mark.parametrize("order", ["patch-first", "import-first"])
def test_clients_cooperate_with_gevent(order: str) -> None:
    ran = python("-W", "ignore::DeprecationWarning", PROGRAMS.with_name("under_gevent.py"), ADDRESS, order)
    assert "Traceback" not in ran.stderr, ran.stderr
    assert ran.stdout == "done\n"


@pytest.mark.skipif(sys.platform != "linux", reason="it counts sockets in /proc")
def test_no_thread_and_no_socket_is_left_after_close(fake: Fake) -> None:
    play("closing", fake)
