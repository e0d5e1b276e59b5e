"""Django's cache, and sessions that are kept in it."""

import django
from django.conf import settings
from django.contrib.sessions.backends.cache import SessionStore
from django.core.cache import cache
from redis import RedisError

from events import IS_KEPT, TIMEOUT_SECONDS, URL, numbers, report_event, surviving

BACKEND = "django.core.cache.backends.redis.RedisCache"


def pages(number: int) -> dict[str, list[int]]:
    return {f"page-{number}-{part}": [number] * 10**part for part in range(4)}


def visit(number: int) -> str:
    """Creates a session, and returns its key."""
    session = SessionStore()
    session["visitor"] = number
    session.save()
    cache.set_many(pages(number))
    cache.incr("visits")
    assert session.session_key
    return session.session_key


def log_out(key: str, number: int) -> None:
    session = SessionStore(key)
    assert session["visitor"] == number
    assert cache.get_many(pages(number)) == pages(number)
    session.flush()
    assert not session.exists(key)


def main() -> None:
    caches = {"default": {"BACKEND": BACKEND, "LOCATION": URL, "OPTIONS": {"socket_timeout": TIMEOUT_SECONDS}}}
    settings.configure(CACHES=caches, SECRET_KEY="of a test")
    django.setup()
    assert cache.add("visits", 0, None) and not cache.add("visits", 7)
    sessions, unread = {}, []
    for number in numbers():
        with surviving(RedisError):
            sessions[number] = visit(number)
            report_event("sent", number)
            unread.append(number)
            while unread:
                assert cache.get_many(pages(unread[-1])) == pages(unread[-1])
                report_event("done", unread.pop())
    visits = cache.get("visits")
    assert visits == len(sessions) if IS_KEPT else visits >= len(sessions), (visits, len(sessions))
    for number, key in sessions.items():
        log_out(key, number)
    assert cache.touch("visits", 100)
    cache.clear()
    assert cache.get("visits") is None


if __name__ == "__main__":
    main()
