"""Celery, RQ, django-redis and redis-py with their default settings, and with large values and pipelines."""

import os

from celery import Celery
from django.conf import settings
from django.core.cache import cache
from redis import Redis
from rq import Queue, SimpleWorker

from events import TIMEOUT_SECONDS, URL, numbers, report_event

app = Celery("large_python", broker=URL, backend=URL)


@app.task(name="repeat")
def repeat(text: str) -> str:
    return text * 3


def celery_task() -> None:
    argument = os.urandom(4_000_000).hex()
    result = repeat.delay(argument)
    assert result.get(TIMEOUT_SECONDS) == argument * 3
    result.forget()


def rq_jobs() -> None:
    queue = Queue(connection=Redis.from_url(URL))
    jobs = queue.enqueue_many([Queue.prepare_data("os.urandom", (20_000_000,)) for _ in range(20_000)])
    assert queue.count == len(jobs)
    SimpleWorker([queue], connection=queue.connection).work(max_jobs=1)
    assert len(jobs[0].return_value() or b"") == 20_000_000
    queue.delete()
    assert queue.count == 0


def django_pages() -> None:
    pages = {f"page-{page}": os.urandom(50_000) for page in range(1000)}
    cache.set_many(pages)
    assert cache.get_many(pages) == pages


def default_pipeline() -> None:
    redis = Redis.from_url(URL)
    runs = redis.incr("runs")
    pipeline = redis.pipeline()
    for key in range(50_000):
        pipeline.incr(f"counter-{key}")
    assert set(pipeline.execute()) == {runs}


def main() -> None:
    settings.configure(CACHES={"default": {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": URL}})
    for number in numbers():
        for step in (celery_task, rq_jobs, django_pages, default_pipeline):
            step()
            report_event("sent", f"{step.__name__}-{number}")
            report_event("done", f"{step.__name__}-{number}")


if __name__ == "__main__":
    main()
