"""Uses the calls that release 07e7b54f added to the Python client, blocking and with asyncio, and prints OK."""

import asyncio
import os
from pathlib import Path

import kv_client as kv
from kv_client.otel import OpenTelemetryHook

ENDPOINTS = os.environ["KV_ENDPOINTS"].split(",")
TLS = kv.Tls(Path(os.environ["CA_FILE"]).read_bytes())
TOKEN_FILE = os.environ["TOKEN_FILE"]
KEYS = ["a:1", "a:2", "b:1", "b:2", "c:1", "c:2"]


class Requests(kv.Hook):
    def __init__(self) -> None:
        self.started: list[str] = []
        self.ended: list[kv.RequestInfo] = []

    def on_start(self, request: kv.RequestInfo) -> None:
        self.started.append(request.operation)

    def on_retry(self, request: kv.RequestInfo, error: kv.KvError) -> None:
        self.started.append(f"{request.address} {request.traceparent} {error.reason}")

    def on_end(self, request: kv.RequestInfo, error: BaseException | None) -> None:
        self.ended.append(request)


def read_token() -> str:
    return Path(TOKEN_FILE).read_text().strip()


def counters(keyspace: kv.Keyspace) -> None:
    assert keyspace.increment("hits", 5, ttl=3600).value == 5
    assert keyspace.increment("hits").value == 6
    counted: kv.Incremented = keyspace.increment("hits", -8, timeout=60)
    entry = keyspace.get("hits")
    assert entry and (counted.value, counted.version) == (-2, entry.version)
    assert keyspace.delete("hits").deleted


def ranges(keyspace: kv.Keyspace) -> None:
    keyspace.batch([kv.Put(key, "1") for key in KEYS])
    assert (keyspace.count("a:"), keyspace.count(start="a:", end="c:", read="lease")) == (2, 4)
    assert [entry.key for entry in keyspace.scan(reverse=True, limit=1)] == [b"c:2"]
    assert keyspace.delete_all(dry_run=True).deleted == 6
    removed: kv.RangeDeleted = keyspace.delete_prefix("a:")
    assert (removed.deleted, removed.atomic) == (2, True) and removed.version > 0
    assert keyspace.delete_range("b:", "c:").deleted == 2
    assert keyspace.delete_all().deleted == 2


def list_then_watch(keyspace: kv.Keyspace) -> None:
    keyspace.put("flag:old", "on")
    snapshot = keyspace.snapshot()
    keyspace.put("flag:new", "on")
    with keyspace.watch(prefix="flag:", after_version=snapshot) as changes:
        assert next(changes)[0].key == b"flag:new"


def election(keyspace: kv.Keyspace) -> None:
    scheduler: kv.Election = keyspace.election("scheduler")
    assert scheduler.leader() is None
    term = scheduler.campaign("first", ttl=60, wait=60)
    leaders: kv.LeaderWatch
    with scheduler.observe() as leaders:
        leader: kv.Leader | None = next(leaders)
        assert leader and (leader.value, leader.token) == ("first", term.token)
        term.release()
        assert next(leaders) is None


def consumer(keyspace: kv.Keyspace) -> None:
    mails: kv.Consumer
    with keyspace.consumer("mails", prefix="order:", partitions=1, owner="me", ttl=60, batch_size=10) as mails:
        keyspace.put("order:1", "paid")
        first: kv.Delivery | None = mails.receive(60)
        assert first and (first.events[0].key, first.partition) == (b"order:1", 0)
        first.release()
        for delivery in mails:
            assert delivery.events[0].key == b"order:1"
            assert delivery.acknowledge([kv.Put("mail:1", "due")], when=[kv.Condition("mail:1", exists=False)])
            break
        keyspace.put("order:2", "paid")
        second = mails.receive(60)
        assert second and second.events[0].key == b"order:2"
        with second:
            second.transaction(lambda transaction: transaction.put("mail:2", "due"))
        assert keyspace.count("mail:") == 2
        state: kv.ConsumerState | None = keyspace.consumer_state("mails")
        assert state and (state.prefix, state.members[0].owner) == (b"order:", "me")
        partition: kv.ConsumerPartition = state.partitions[0]
        assert partition.reader and partition.waiting is None and not partition.is_lost
        mails.leave()
    listing: kv.ConsumerListing = keyspace.consumers()[0]
    assert (listing.name, listing.prefix, listing.partitions) == ("mails", b"order:", 1)
    assert keyspace.reset_consumer("mails")
    assert keyspace.delete_consumer("mails")


def errors(client: kv.Client) -> None:
    try:
        client.keyspace("nowhere").get("a")
    except kv.PartialDeleteError as error:
        raise AssertionError(f"a get deleted {error.deleted} keys") from error
    except kv.KeyspaceNotFoundError:
        return
    raise AssertionError("a missing keyspace was read")


async def put_mail(transaction: kv.AsyncTransaction) -> None:
    transaction.put("mail:2", "due")


async def with_asyncio() -> None:
    async with kv.AsyncClient(ENDPOINTS, tls=TLS, token_provider=read_token, timeout=60) as client:
        keyspace = client.keyspace("calls")
        await keyspace.delete_all()
        await keyspace.batch([kv.Put(key, "1") for key in KEYS])
        assert (await keyspace.increment("a:1", 2)).value == 3
        assert await keyspace.count("a:") == 2
        assert [entry.key async for entry in keyspace.scan("c:", reverse=True, limit=1)] == [b"c:2"]
        snapshot = await keyspace.snapshot()
        assert (await keyspace.delete_prefix("a:")).deleted == 2
        assert (await keyspace.delete_range("b:", "c:", dry_run=True)).deleted == 2
        async with keyspace.watch(prefix="a:", after_version=snapshot) as changes:
            assert [event.value for event in await anext(changes)] == [None, None]

        scheduler: kv.AsyncElection = keyspace.election("scheduler")
        leaders: kv.AsyncLeaderWatch
        async with scheduler.campaign("second") as term, scheduler.observe() as leaders:
            assert await anext(leaders) == await scheduler.leader() == kv.Leader("second", term.token)

        mails: kv.AsyncConsumer
        async with keyspace.consumer("mails", prefix="order:", partitions=1) as mails:
            await keyspace.put("order:1", "paid")
            async for delivery in mails:
                assert await delivery.acknowledge()
                break
            await keyspace.put("order:2", "paid")
            second: kv.AsyncDelivery | None = await mails.receive(60)
            assert second and second.events[0].key == b"order:2"
            async with second:
                await second.transaction(put_mail)
            await mails.leave()
        assert len(await keyspace.consumers()) == 1 and await keyspace.consumer_state("mails")
        assert await keyspace.reset_consumer("mails")
        assert await keyspace.delete_consumer("mails")


def main() -> None:
    requests = Requests()
    hooks = [requests, OpenTelemetryHook()]
    with kv.Client(ENDPOINTS, tls=TLS, token_file=TOKEN_FILE, compression=True, hooks=hooks, timeout=60) as client:
        for use in (counters, ranges, list_then_watch, election, consumer):
            use(client.keyspace("calls"))
        errors(client)
    put = next(request for request in requests.ended if request.operation == "put")
    assert "put" in requests.started and put.keyspace == "calls" and put.attempts >= 1 and put.duration > 0
    asyncio.run(with_asyncio())
    assert kv.VERSION == kv.__version__
    print("OK")


main()
