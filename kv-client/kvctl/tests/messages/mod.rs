//! Messages that keep a user from misreading what a command did.

use crate::fake::{Fake, RECREATING};
use crate::{run, run_with};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_redis_read_is_not_reported_as_a_possible_write() {
    // The fake node has no Redis service, and the resulting gRPC error states no outcome.
    let fake = Fake::start().await;
    let read = run(&fake, &["redis", "hgetall", "h"]).await;
    assert!(![0, 4].contains(&read.code) && !read.err.contains("applied"), "{read:?}");
    let write = run(&fake, &["redis", "hset", "h", "f", "1"]).await;
    assert!(write.err.contains("applied"), "{write:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deleting_a_reserved_prefix_says_that_its_keys_are_kept() {
    let fake = Fake::start().await;
    for (prefix, is_kept) in [("consumer:", true), ("lock:{a", true), ("lease:", true), ("lock:a", false), ("c", false)]
    {
        let ran = run(&fake, &["del", "--prefix", prefix, "--yes"]).await;
        assert_eq!((ran.code, ran.err.contains("are kept")), (0, is_kept), "{prefix}: {ran:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_scan_prints_nothing_if_the_node_cannot_omit_internal_rows() {
    // Like a node of an earlier release, the fake node ignores the option.
    let fake = Fake::start().await;
    run(&fake, &["put", "key", "value"]).await;
    for options in [&[][..], &["--count"], &["-o", "json"]] {
        let ran = run(&fake, &[&["scan", "--user-keys-only"], options].concat()).await;
        assert!(ran.code == 1 && ran.out.is_empty() && ran.err.contains("cannot omit internal rows"), "{ran:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bundle_refuses_the_name_of_an_archive() {
    let fake = Fake::start().await;
    for name in ["missing/b.tar.gz", "missing/b.ZIP"] {
        let ran = run(&fake, &["debug", "bundle", name]).await;
        assert!(ran.code == 2 && ran.err.contains("not an archive"), "{ran:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_without_webhooks_or_rate_limits_gets_the_advice_to_upgrade() {
    // Like a node of an earlier release, the fake node does not know these calls.
    let fake = Fake::start().await;
    for command in [
        "webhook set http://127.0.0.1:1/",
        "webhook show",
        "webhook test",
        "webhook delete",
        "api-key update k --ops 0",
    ] {
        let ran = run(&fake, &command.split(' ').collect::<Vec<_>>()).await;
        let advice = "require feature level 17: upgrade every node, and run `kvctl upgrade finish`";
        assert!(ran.code == 1 && ran.err.contains(advice), "{command}: {ran:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_import_detects_a_recreated_keyspace_without_its_routes() {
    let fake = Fake::start().await;
    let line = format!("{}\n", serde_json::json!({ "key": RECREATING, "value": "v" }));
    let ran = run_with(&fake, &["import", "-", "--format", "jsonl"], line.as_bytes()).await;
    assert!(ran.code == 1 && ran.err.contains("deleted and created again"), "{ran:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_change_by_the_controller_is_awaited_on_the_reachable_nodes() {
    for command in [&["upgrade", "finish"][..], &["shard", "split", "4"]] {
        let fake = Fake::start().await;
        fake.set_catalog_version(3);
        let done = run(&fake, command).await;
        assert!(done.code == 0 && !done.err.contains("not reached"), "{done:?}");
        assert!(fake.calls("list_nodes").0 >= 3, "{command:?}");

        fake.set_catalog_version(u64::MAX);
        let done = run(&fake, &[command, &["--timeout", "2s"]].concat()).await;
        assert!(done.code == 0 && done.err.contains("has not reached node 1 yet"), "{done:?}");
    }
}
