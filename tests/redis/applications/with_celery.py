"""Celery with one server as broker and as result backend: tasks, countdowns and chords."""

from celery import Celery, chord
from kombu.exceptions import OperationalError
from redis import RedisError

from events import IS_KEPT, TIMEOUT_SECONDS, URL, numbers, report_event, surviving, wait_for

# The task of a disconnected worker is redelivered after it has been unacknowledged for a while: by default an hour.
RECOVERY = {
    "visibility_timeout": 3,
    "unacked_mutex_expire": 3,
    "unacked_restore_interval": 1,
    "unacked_restore_throttle": 1,
}

app = Celery("with_celery", broker=URL, backend=URL)
app.conf.update(
    broker_transport_options={"socket_timeout": TIMEOUT_SECONDS, **({} if IS_KEPT else RECOVERY)},
    redis_socket_timeout=TIMEOUT_SECONDS,
    task_acks_late=True,
    worker_concurrency=2,
    worker_prefetch_multiplier=1,
)


@app.task(name="double")
def double(job: str, number: int) -> int:
    report_event("done", job)
    return 2 * number


@app.task(name="add")
def add(parts: list[int], job: str) -> int:
    report_event("done", job)
    return sum(parts)


def with_results() -> None:
    for number in numbers():
        job, parts = f"task-{number}", [f"part-{number}-{part}" for part in range(3)]
        results = [double.apply_async((job, number), countdown=0.1 if number % 4 == 1 else 0)]
        report_event("sent", job)
        if number % 4 == 0:
            results.append(chord([double.s(part, number) for part in parts], add.s(f"chord-{number}")).apply_async())
            for job in [*parts, f"chord-{number}"]:
                report_event("sent", job)
        found = [result.get(TIMEOUT_SECONDS) for result in results]
        assert found == [2 * number, 6 * number][: len(results)], (number, found)


def without_results() -> None:
    """A chord counts a redelivered part twice, so Celery guarantees nothing for chords when connections break."""
    for number in numbers():
        queue = "celery" if number % 4 else "backlog"
        with surviving(OperationalError, RedisError):
            double.apply_async((f"{queue}-{number}", number), queue=queue, ignore_result=True)
            report_event("sent", f"{queue}-{number}")
    wait_for(lambda: app.control.add_consumer("backlog", reply=True, limit=1))


if __name__ == "__main__":
    with_results() if IS_KEPT else without_results()
