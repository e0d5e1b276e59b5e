"""The parts of consumers, elections and snapshots that the shared driver does not reach, against one real node."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest

import kv_client as kv
from fakes import ADDRESS, LIMITS, PATIENT, eventually
from kv_client._consumer import admin, member, partition


@pytest.fixture
def client(real: kv.Client) -> kv.Client:
    return real


def join(client: kv.Keyspace, name: str) -> kv.Consumer:
    return client.consumer(name, prefix=f"{name}/", partitions=1, ttl=PATIENT, owner="tester")


def receive(consumer: kv.Consumer, *values: bytes) -> kv.Delivery:
    delivery = consumer.receive(PATIENT)
    assert delivery
    assert tuple(event.value for event in delivery.events) == values
    return delivery


def test_changes_are_redelivered_until_they_commit_with_the_callers_writes(client: kv.Client) -> None:
    with join(client, "atomic") as consumer:
        client.put("atomic/a", "1")
        receive(consumer, b"1")  # garbage collection releases it
        delivery = receive(consumer, b"1")
        with pytest.raises(ZeroDivisionError):
            delivery.transaction(lambda _: 1 / 0)
        delivery = receive(consumer, b"1")
        assert not delivery.acknowledge([kv.Put("out", "0")], when=[kv.Condition("out", exists=True)])
        with pytest.raises(kv.OutOfBoundsError):
            delivery.acknowledge([kv.Add("stock", -1, min=0)])
        assert delivery.acknowledge([kv.Put("out", "1")])
        with pytest.raises(kv.KvError, match="already ended"):
            delivery.transaction(lambda run: run.put("out", "twice"))
        client.put("atomic/a", "2")
        out = receive(consumer, b"2").transaction(lambda run: run.get("out"))
        assert (out and out.text) == "1"
        client.put("atomic/a", "3")
        assert receive(consumer, b"3").is_held
    assert list(consumer) == []


def test_a_released_delivery_returns_after_a_pause_and_counts_its_attempts(
    client: kv.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    def backoff(attempt: int) -> float:
        pauses.append(attempt)
        return 0 if len(pauses) < 3 else 100 * PATIENT

    pauses: list[int] = []
    monkeypatch.setattr(partition, "redelivery_backoff", backoff)
    with join(client, "attempts") as consumer:
        client.put("attempts/a", "1")
        assert [receive(consumer, b"1").attempt for _ in range(2)] == [1, 2]
        third = receive(consumer, b"1")
        assert third.attempt == 3
        third.transaction(lambda _: None)
        client.put("attempts/a", "2")
        assert receive(consumer, b"2").attempt == 1
        eventually(lambda: pauses == [1, 2, 1])
        assert consumer.receive(0) is None
    # Leaving has ended the pause, and released the partition.
    with join(client, "attempts") as consumer:
        assert receive(consumer, b"2").attempt == 1


def test_a_member_works_only_under_the_definition_that_it_joined(
    client: kv.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    def rows() -> list[kv.Entry]:
        return [entry for entry in client.scan("consumer:{stale}") if not entry.key.endswith((b"members", b"reader:0"))]

    def recreate(definition: str) -> None:
        """One batch, as the deletion and the creation appear to a member that was suspended."""
        with client.watch(prefix=definition.partition(" ")[2]) as watch:
            created = [kv.Put("consumer:{stale}", definition), kv.Put("consumer:{stale}:part:0", watch.position)]
        claims = [kv.Delete(entry.key) for entry in client.scan("consumer:{stale}:members:")]
        client.batch(created + claims)

    monkeypatch.setattr(member, "RETRY_BACKOFF", 0.01)
    with join(client, "stale") as consumer:
        client.put("stale/a", "1")
        held = receive(consumer, b"1")
        recreate("1 invoices/")
        created = rows()[:2]
        with pytest.raises(kv.KvError, match="was reset"):
            held.acknowledge()
        client.put("stale/a", "2")
        for _ in range(3):
            with pytest.raises(kv.KvError, match="created again with another prefix") as raised:
                consumer.receive(PATIENT)
            assert raised.value.reason == "REFUSED"
        eventually(lambda: rows() == created)
        recreate("1 stale/")
        eventually(lambda: list(client.scan("consumer:{stale}:reader:0:")))
        client.put("stale/a", "3")
        assert receive(consumer, b"3").acknowledge()


def test_an_async_loop_redelivers_unacknowledged_events(client: kv.Client) -> None:
    async def consume() -> list[bytes | None]:
        seen = []
        async with (
            kv.AsyncClient(ADDRESS, **LIMITS) as own,
            own.consumer("loop", prefix="loop/", ttl=PATIENT) as consumer,
        ):
            await own.put("loop/a", "1")
            async for delivery in consumer:
                seen += [event.value for event in delivery.events]
                if len(seen) == 2:
                    await delivery.transaction(lambda run: run.get("out"))
                    await own.delete("loop/a")
                elif len(seen) == 3:
                    await consumer.leave()
        return seen

    assert asyncio.run(asyncio.wait_for(consume(), PATIENT)) == [b"1", b"1", None]
    assert client.delete_consumer("loop")


def test_a_group_is_listed_inspected_reset_and_deleted(client: kv.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admin, "BACKLOG_TIMEOUT", PATIENT)
    with join(client, "admin") as consumer:
        version = client.put("admin/a", "1")
        delivery = receive(consumer, b"1")
        assert kv.ConsumerListing("admin", b"admin/", 1) in client.consumers()
        state = client.consumer_state("admin")
        assert state
        assert [(part.reader and part.reader.owner, part.waiting) for part in state.partitions] == [("tester", version)]
        with pytest.raises(kv.KvError, match="has members"):
            client.delete_consumer("admin")
        assert client.reset_consumer("admin")
        with pytest.raises(kv.KvError, match="was reset"):
            delivery.acknowledge()
        client.put("admin/a", "2")
        receive(consumer, b"2").acknowledge()
    assert client.delete_consumer("admin")
    assert list(client.scan("consumer:{admin}")) == []
    assert client.consumer_state("admin") is None


def test_a_member_rejoins_after_its_membership_expired(client: kv.Client) -> None:
    with join(client, "expired") as consumer:
        [claim] = client.scan("consumer:{expired}:members:")
        client.delete(claim.key)
        eventually(lambda: list(client.scan("consumer:{expired}:members:")))
        client.put("expired/a", "1")
        assert receive(consumer, b"1").acknowledge()


def test_an_idle_partition_stores_its_position(client: kv.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    def position() -> list[bytes]:
        return [entry.value for entry in client.scan("consumer:{idle}:part:")]

    monkeypatch.setattr(partition, "IDLE_CHECKPOINT_INTERVAL", 0.05)
    with client.consumer("idle", partitions=1, ttl=PATIENT) as consumer:
        first = position()
        eventually(lambda: position() != first)
        assert consumer.receive(0) is None


def test_closing_the_client_fails_a_waiting_consumer(client: kv.Client) -> None:
    with ThreadPoolExecutor(1) as other, kv.Client(ADDRESS, **LIMITS) as own:
        consumer = join(own, "closed")
        client.put("closed/a", "1")
        receive(consumer, b"1").acknowledge()
        waiting = other.submit(consumer.receive)
    assert isinstance(waiting.exception(PATIENT), kv.ClosedError)
    consumer.leave()


def test_a_campaign_times_out_and_closing_an_observer_ends_its_loop(client: kv.Client) -> None:
    election = client.election("scheduler")
    with election.campaign("a", ttl=PATIENT) as term, ThreadPoolExecutor(1) as other, election.observe() as leaders:
        assert next(leaders) == kv.Leader("a", term.token)
        rest = other.submit(list, leaders)
        with pytest.raises(kv.LockBusyError):
            election.campaign("b", wait=0)
    assert rest.result(PATIENT) == []


def test_a_release_ends_only_its_own_snapshot(client: kv.Client, name: str) -> None:
    # Consumer groups have given `default` a retention, which keeps every snapshot readable.
    keys = client.create_keyspace(name, shards=1)
    first, second = keys.snapshot(3600), keys.snapshot(3600)
    keys.put("pinned", "new")
    keys.release_snapshot(first)
    with pytest.raises(kv.KvError):
        keys.get("pinned", read=first)
    with pytest.raises(kv.KvError, match="must be a result of"):
        keys.release_snapshot(kv.Snapshot(second.at))
    assert keys.get("pinned", read=second) is None
