"""Unmodified redis-py and Redis tools, on a cluster without faults."""

import csv
import shutil
import subprocess
import unittest
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Any

from redis import Redis, WatchError
from redis.client import PubSub
from redis.exceptions import NoScriptError

from nodes import NET, WAIT_SECONDS, Node, await_catalog, get, until
from ports import redis_cluster_port, redis_port, spare_port
from support.redis_cluster import (
    connect,
    control,
    create_database,
    info,
    redis_cluster,
    reset_database,
    transfer_leaders,
    url,
)
from support.wire import Connection, needs_redis, redis_server
from tiers import long_tier

# On a busy machine, a node that stalls for an election timeout loses its leaders, and PUBLISH's count omits it.
LONG_TIMEOUTS = ("--election-timeout-min=4s", "--election-timeout-max=5s")
LOOKUP_SETUP = """
    FLUSHDB; MSET s 1 s2 2; RPUSH l 1 2 3; SADD t 1 2; ZADD z 1 a 2 b; HSET h f 1; PFADD p a; GEOADD g 1 1 a;
    XADD x 1-1 f v; XGROUP CREATE x g 0; CONFIG RESETSTAT"""
# A comma and a space separate the commands of one case.
LOOKUP_COMMANDS = """
    GET s; GET no; GET l; MGET s no s; SET s 1; SET s 1 NX; SET s 1 GET; SET no 1 GET; SET s get; GETSET s 1; GETDEL s;
    GETEX no EX 10; APPEND s 1; INCR s; STRLEN s; GETRANGE s x 1; LCS s no; EXISTS s no s; TOUCH s no; TYPE s; TTL no;
    EXPIRE s 100; DEL s no; RENAME s d; COPY s s2; COPY no d; DUMP s; OBJECT ENCODING no; MEMORY USAGE s;
    WATCH s no, UNWATCH; KEYS *; SCAN 0; RANDOMKEY; SETBIT s 1 1; BITCOUNT s; BITOP AND d s no; BITOP OR s s s2;
    BITFIELD s GET u8 0; BITFIELD s GET u8 0 INCRBY u8 0 1; PFADD p c; PFCOUNT p no; PFMERGE d p no; LRANGE l 0 1;
    LINDEX no 0; LPOP l; BLPOP l 1; SORT l STORE d; SORT l BY w* GET s*; SORT_RO l GET s* GET #; SMISMEMBER t 1 2;
    SPOP t; SSCAN t 0; SINTER no t; SUNION t no; SDIFF no t; SINTERCARD 2 t no; SINTERSTORE d t t; SUNIONSTORE t t no;
    SDIFFSTORE d t no; SMOVE t d 1; ZSCORE z no; ZRANGESTORE d z 0 1; ZUNION 2 z no; ZUNIONSTORE d 2 z no;
    ZINTERSTORE d 2 z t; ZDIFFSTORE d 2 z t; ZPOPMIN z; HGET h no; HGETALL no; HSET h g 1; GEODIST g a a;
    GEOSEARCHSTORE d g FROMMEMBER a BYRADIUS 1 km; GEORADIUS g 1 1 1 km STORE d; GEORADIUSBYMEMBER g a 1 km;
    XRANGE x - +; XACK x g 1-1; XPENDING x g; XCLAIM x g c 0 1-1; XAUTOCLAIM x g c 0 0; XINFO GROUPS no; XDEL x 1-1;
    EVAL return(redis.call('MGET','s','no')) 1 l; MULTI, GET no, SET no 1, GET no, EXEC; MULTI, GET s, DISCARD"""
nodes: list[Node] = []
needs_exporter = unittest.skipUnless(shutil.which("prometheus-redis-exporter"), "redis_exporter is missing")


def setUpModule() -> None:
    nodes[:] = unittest.enterModuleContext(redis_cluster(*LONG_TIMEOUTS))
    with connect(nodes[0]) as server:
        create_database(server)


@long_tier("third-party libraries and tools")
class EmptyDatabase(unittest.TestCase):
    """Each test starts with an empty database."""

    def setUp(self) -> None:
        self.server = self.enterContext(connect(nodes[0]))
        reset_database(self.server)


def next_message(subscriber: PubSub) -> tuple[str, Any]:
    message = subscriber.get_message(timeout=WAIT_SECONDS)
    assert message, "no message was received"
    return message["channel"], message["data"]


class RedisPyInResp2(EmptyDatabase):
    """The library's pipelines, transactions, scripts, locks and subscriptions."""

    protocol = 2

    def setUp(self) -> None:
        super().setUp()
        options: dict[str, Any] = {
            "protocol": self.protocol,
            "decode_responses": True,
            "socket_timeout": WAIT_SECONDS,
        }
        self.one, self.other, self.third = (
            self.enterContext(Redis(node.host, redis_port(), **options)) for node in nodes
        )

    @contextmanager
    def subscriber(self, client: Redis, command: str, name: str) -> Iterator[PubSub]:
        with PubSub(client.connection_pool) as subscriber:
            getattr(subscriber, command)(name)
            self.assertEqual(next_message(subscriber), (name, 1))
            yield subscriber

    def test_a_pipeline_over_all_shards_keeps_its_order(self) -> None:
        pipeline = self.one.pipeline(transaction=False)
        expected: list[object] = []
        for number in range(40):
            pipeline.set(f"key-{number}", number)
            pipeline.rename(f"key-{number}", "last")
            pipeline.get("last")
            expected += [True, True, str(number)]
        self.assertEqual(pipeline.execute(), expected)
        self.assertEqual(list(self.other.scan_iter()), ["last"])

    def test_a_watched_transaction_aborts_after_a_write_through_another_node(self) -> None:
        with self.one.pipeline() as pipeline:
            pipeline.watch("balance")
            self.other.set("balance", 1)
            pipeline.multi()
            pipeline.mset({"balance": 2, "paid": 1})
            self.assertRaises(WatchError, pipeline.execute)
        self.assertEqual(self.third.mget("balance", "paid"), ["1", None])

    def test_a_script_is_known_in_all_shards_from_its_loading_until_it_is_flushed(self) -> None:
        for number in range(6):
            name = self.one.script_load(f"return {number}")
            self.assertEqual([self.other.evalsha(name, 1, key) for key in "abc"], [number] * 3)
            self.one.script_flush()
            for key in "abc":
                self.assertRaises(NoScriptError, self.other.evalsha, name, 1, key)

    def test_a_lock_is_held_on_all_nodes(self) -> None:
        with self.one.lock("lock", timeout=600) as held:
            self.assertFalse(self.other.lock("lock").acquire(blocking=False))
            self.assertTrue(held.extend(600))
        self.assertTrue(self.other.lock("lock").acquire(blocking=False))

    def test_subscribers_on_other_nodes_receive_all_messages_in_order(self) -> None:
        channel = f"news.{self.protocol}"
        with (
            self.subscriber(self.other, "subscribe", channel) as by_name,
            self.subscriber(self.third, "psubscribe", f"n*.{self.protocol}") as by_pattern,
        ):
            self.assertEqual([self.one.publish(channel, str(number)) for number in range(20)], [2] * 20)
            for subscriber in (by_name, by_pattern):
                self.assertEqual(
                    [next_message(subscriber) for _ in range(20)], [(channel, str(at)) for at in range(20)]
                )

    def test_an_unread_key_publishes_a_notification_when_it_expires(self) -> None:
        self.one.config_set("notify-keyspace-events", "KEA")
        self.addCleanup(self.one.config_set, "notify-keyspace-events", "")
        transfer_leaders(nodes, nodes[1])
        await_catalog(nodes)
        with (
            self.subscriber(self.third, "subscribe", "__keyspace@0__:session") as of_key,
            self.subscriber(self.one, "subscribe", "__keyevent@0__:expired") as of_event,
        ):
            self.one.set("session", "x", ex=3600)
            self.assertEqual([next_message(of_key)[1] for _ in range(2)], ["set", "expire"])
            self.one.pexpire("session", 200)
            # The writer's node publishes `expire` and the leader publishes `expired`, so either may come first.
            self.assertCountEqual([next_message(of_key)[1] for _ in range(2)], ["expire", "expired"])
            self.assertEqual(next_message(of_event)[1], "session")


class RedisPyInResp3(RedisPyInResp2):
    """The same after HELLO 3."""

    protocol = 3


@unittest.skipUnless(shutil.which("redis-cli"), "the tools of Redis are missing")
class Tools(EmptyDatabase):
    """redis-cli, redis-benchmark and redis_exporter."""

    def cli(self, *arguments: str, port: int | None = None, stdin: str = "") -> str:
        command = ["redis-cli", "-h", nodes[0].host, "-p", str(port or redis_port()), *arguments]
        result = subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=300, check=False)
        self.assertEqual((result.returncode, result.stderr), (0, ""), result.stdout)
        return result.stdout

    def test_the_cli_prints_both_protocols(self) -> None:
        self.assertEqual(self.cli(stdin="HSET user name ann\nHGETALL user\n"), "1\nname\nann\n")
        self.assertEqual(self.cli("-3", "--no-raw", "HGETALL", "user"), '1# "name" => "ann"\n')

    def test_the_cli_scans_the_keys_that_it_piped_in(self) -> None:
        keys = [f"key:{number}" for number in range(500)]
        self.assertIn("errors: 0, replies: 500", self.cli("--pipe", stdin="".join(f"SET {key} x\r\n" for key in keys)))
        self.assertCountEqual(self.cli("--scan").split(), keys)
        self.assertCountEqual(self.cli("--scan", "--pattern", "key:1?").split(), keys[10:20])

    def test_the_cli_finds_the_biggest_keys(self) -> None:
        self.server.call_all([("MSET", "short", "x", "long", "x" * 5000), ("RPUSH", "queue", *range(700))])
        found = self.cli("--bigkeys")
        self.assertRegex(found, r"Sampled 3 keys")
        self.assertRegex(found, r"Biggest string found \W+long\W+ has 5000 bytes")
        self.assertRegex(found, r"Biggest +list found \W+queue\W+ has 700 items")

    def test_the_cli_follows_the_cluster_port_to_the_leader(self) -> None:
        transfer_leaders(nodes, nodes[1])
        moved = f"MOVED 15495 {nodes[1].host}:{redis_cluster_port()}"
        until(lambda: self.assertEqual(self.cli("GET", "a", port=redis_cluster_port()).strip(), moved))
        self.assertEqual(self.cli("-c", "SET", "a", "1", port=redis_cluster_port()), "OK\n")
        self.assertEqual(self.cli("GET", "a"), "1\n")

    def test_the_benchmark_runs_its_default_tests(self) -> None:
        command = ["redis-benchmark", "-h", nodes[0].host, "-p", str(redis_port()), "-n", "200", "-c", "10", "--csv"]
        result = subprocess.run(command, capture_output=True, text=True, timeout=300, check=False)
        self.assertEqual((result.returncode, result.stderr), (0, ""), result.stdout)
        tests = {row["test"].split()[0] for row in csv.DictReader(result.stdout.splitlines())}
        self.assertLessEqual({"PING_INLINE", "SET", "INCR", "SPOP", "ZPOPMIN", "LRANGE_600", "MSET"}, tests)
        self.assertEqual(self.cli("GET", "counter:__rand_int__"), "200\n")

    def scrape(self, *options: str) -> list[str]:
        """Returns the lines of redis_exporter for the first node."""
        address = f"{NET}.58:{spare_port()}"
        command = ["prometheus-redis-exporter", f"--redis.addr={url(nodes[0])}", f"--web.listen-address={address}"]
        with subprocess.Popen([*command, *options], stderr=subprocess.PIPE, text=True) as exporter:
            try:
                until(lambda: get(f"http://{address}/metrics"))
                metrics = get(f"http://{address}/metrics").splitlines()
            finally:
                exporter.kill()
            self.assertNotIn("level=error", exporter.communicate()[1])
        return metrics

    @needs_exporter
    def test_the_exporter_scrapes_without_an_error(self) -> None:
        self.server.call("RPUSH", "queue", "a", "b", "c")
        metrics = self.scrape("--check-keys=db0=que*")
        self.assertIn("redis_up 1", metrics)
        self.assertIn('redis_exporter_last_scrape_error{err=""} 0', metrics)
        self.assertIn('redis_key_size{db="db0",key="queue"} 3', metrics)

    @needs_exporter
    def test_the_exporter_has_the_series_of_the_usual_dashboards(self) -> None:
        transfer_leaders(nodes, nodes[0])
        self.server.call_all([("CONFIG", "RESETSTAT"), ("SET", "a", 1, "PX", 50), ("SET", "b", 1)])
        self.server.call_all([("GET", "b"), ("MGET", "b", "c"), ("LPOP", "b")])
        until(lambda: self.assertEqual(info(self.server, "stats")["expired_keys"], "1"))
        lines = [line.rsplit(" ", 1) for line in self.scrape("--include-system-metrics") if line.startswith("redis_")]
        values = {name.removeprefix("redis_"): float(value) for name, value in lines}
        counts = {
            "keyspace_hits_total": 2,
            "keyspace_misses_total": 1,
            "expired_keys_total": 1,
            "evicted_keys_total": 0,
            "rejected_connections_total": 0,
            'errors_total{err="WRONGTYPE"}': 1,
            'commands_total{cmd="set"}': 2,
        }
        self.assertEqual({name: values.get(name) for name in counts}, counts)
        for name in ("cpu_user_seconds_total", "cpu_sys_seconds_total", "total_system_memory_bytes"):
            self.assertGreater(values[name], 0, name)
        self.assertTrue(any(name.startswith('latency_percentiles_usec{cmd="get"') for name in values))


class Statistics(EmptyDatabase):
    """The counters of INFO that monitoring tools read."""

    @needs_redis
    def test_commands_count_the_same_hits_and_misses_as_in_redis(self) -> None:
        def lookups(server: Connection, command: str) -> tuple[str, str]:
            server.call_all([line.split() for line in [*LOOKUP_SETUP.split(";"), *command.split(", ")]])
            fields = info(server, "stats")
            return fields["keyspace_hits"], fields["keyspace_misses"]

        with redis_server() as address, closing(Connection(address)) as redis:
            for command in LOOKUP_COMMANDS.split(";"):
                with self.subTest(command.strip()):
                    self.assertEqual(lookups(self.server, command), lookups(redis, command))

    def test_a_connection_above_the_limit_counts_as_rejected(self) -> None:
        def connect_once_more() -> None:
            reply = self.enterContext(connect(nodes[0])).call("PING")
            self.assertEqual(reply.text, b"ERR max number of clients reached")

        self.server.call("CONFIG", "RESETSTAT")
        control(nodes, "settings", "set", "connections_max=8")
        self.addCleanup(control, nodes[1:], "settings", "reset", "connections_max")
        until(connect_once_more)
        self.assertEqual(info(self.server, "stats")["rejected_connections"], "1")
