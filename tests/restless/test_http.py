"""The REST tests of tests/web, on a restless cluster."""

import unittest

import test_data_calls
import test_rest
from borrowed import CHANGES_CATALOG, KILLS_NODES, round_of, tests_of
from restless_cluster import restless_cluster

KEYSPACES = ("default", "redis1", "redis2")
EXCLUDED = {
    "test_responses_equal_the_json_output_of_kvctl": CHANGES_CATALOG,
    "test_reverse_pages_continue_across_shards": CHANGES_CATALOG,
    "test_probes_succeed_when_clients_reach_the_connection_limit": "it concerns one node",
    "test_a_forwarded_request_is_one_request": "a restart loses a node's record of requests",
    "test_a_wait_for_an_election_is_one_slow_request": KILLS_NODES,
    "test_the_attempts_without_a_quorum_are_one_slow_request": KILLS_NODES,
    "test_no_increment_is_lost_or_duplicated_while_leaders_are_killed": KILLS_NODES,
}


class Rest(unittest.TestCase):
    """All requests go to the gateway."""

    def test_the_data_routes_pass_their_tests(self) -> None:
        cluster = self.enterContext(restless_cluster("--http-hosts=kv.test"))
        for name in (*KEYSPACES[1:], "redis3"):
            cluster.create_database(name)
        tests = tests_of([test_rest.Rest, test_data_calls.Ranges], EXCLUDED)
        for test in tests:
            assert isinstance(test, test_rest.Rest | test_data_calls.Ranges)
            test.node, test.nodes = cluster.gateway, [cluster.gateway] * 3
        run_all = round_of(cluster, tests, len(tests))

        def run_on_empty_keyspaces() -> None:
            for name in KEYSPACES:
                cluster.control("-k", name, "del", "--all", "--yes")
            cluster.control("put", "greeting", "hello")
            run_all()

        # Most tests use the default keyspace.
        cluster.repeat(run_on_empty_keyspaces, "default", "default", "default", "redis2")
