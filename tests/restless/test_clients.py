"""The tests of the clients' specification in tests/clients, on a restless cluster. KV_CLIENTS chooses the clients."""

import unittest

import drivers
import test_consumers
import test_counters
import test_data
import test_locks
import test_pages
import test_ranges
import test_transaction_writes
import test_transactions
import test_watches
from borrowed import CHANGES_CATALOG, KILLS_NODES, round_of, tests_of
from restless_cluster import restless_cluster
from tiers import choose

CLASSES: list[type[unittest.TestCase]] = [
    *(test_data.Keys, test_data.Several, test_data.BadInput),
    *(test_ranges.RangeDeletions, test_ranges.CountsAndReverseScans, test_ranges.Patterns),
    *(test_counters.Counters, test_counters.BoundedAdds, test_transactions.Transactions),
    *(test_pages.Pages, test_transaction_writes.Adds, test_transaction_writes.ReverseScans),
    *(test_watches.Watches, test_consumers.Consumers, test_locks.Leases, test_locks.Locks, test_locks.Elections),
]
GATE_ROUND_TESTS = 2
EXCLUDED = {
    "test_all_keys_are_deleted_only_on_explicit_request": CHANGES_CATALOG,
    "test_routes_that_a_split_has_outdated_lose_no_key": CHANGES_CATALOG,
    "test_routes_from_before_a_split_or_merge_neither_lose_nor_repeat_a_key": CHANGES_CATALOG,
    "test_unread_changes_are_delivered_after_all_nodes_restart": KILLS_NODES,
    "test_a_watch_resumes_automatically_after_any_node_is_killed": KILLS_NODES,
}


class Clients(unittest.TestCase):
    """The gateway is each client's only endpoint. The clients discover the other nodes."""

    def test_all_clients_pass_their_tests(self) -> None:
        cluster = self.enterContext(restless_cluster())
        drivers.share([cluster.gateway])
        self.addCleanup(drivers.cleanup.close)
        tests = tests_of(CLASSES, EXCLUDED)
        cluster.repeat(round_of(cluster, tests, choose(GATE_ROUND_TESTS, len(tests))), "default", drivers.ORDERED)
