//! Tests the output of the commands that split shards and place replicas, and that a dry run changes nothing.

use serde_json::{Value, json};

use crate::fake::Fake;
use crate::run;

/// Every change of placement, with the call that it makes.
const CHANGES: [(&str, &str); 11] = [
    ("split_shard", "shard split 4"),
    ("merge_shards", "shard merge 4"),
    ("move_replica", "shard move 4 --from 2 --to 1"),
    ("add_learner", "shard add-learner 4 --node 1"),
    ("promote_learner", "shard promote 4 --node 1"),
    ("change_voters", "shard change-voters 4 --nodes 1"),
    ("remove_replica", "shard remove-replica 4 --node 1"),
    ("drain_node", "node drain 1"),
    ("undrain_node", "node undrain 1"),
    ("remove_node", "node remove 1"),
    ("update_node", "node set 1 --zone eu"),
];

fn words<'a>(line: &'a str, more: &[&'a str]) -> Vec<&'a str> {
    line.split(' ').chain(more.iter().copied()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_split_ends_by_naming_the_new_shard_and_where_it_begins() {
    let fake = Fake::start().await;
    let done = run(&fake, &["shard", "split", "4", "--at", "757365723a35", "--key-encoding", "hex"]).await;
    let expected = "action 7 (split of shard 4) is done, after 2.5s\nshard 9 begins at 757365723a35\n";
    assert_eq!((done.code, done.text()), (0, expected), "{done:?}");
    let json = run(&fake, &["shard", "split", "4", "-o", "json"]).await.json();
    assert_eq!((&json["action"]["new_shard"], &json["action"]["split_key"]), (&json!(9), &json!("middle")));
    let listed = run(&fake, &["action", "list"]).await;
    assert!(listed.text().contains("shard 9 begins at middle"), "{listed:?}");

    let nowhere = run(&fake, &["shard", "split", "4", "--at", ""]).await;
    assert!(nowhere.code == 2 && nowhere.err.contains("--at is empty"), "{nowhere:?}");
    assert_eq!(fake.calls("split_shard"), (2, 0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_merge_names_the_shard_that_it_removes() {
    let fake = Fake::start().await;
    let json = run(&fake, &["shard", "merge", "4", "-o", "json"]).await.json();
    assert_eq!((&json["action"]["kind"], &json["action"]["merged_shard"]), (&json!("merge"), &json!(9)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dry_run_prints_the_action_or_the_refusal_and_starts_nothing() {
    let fake = Fake::start().await;
    for (call, line) in CHANGES {
        let tried = run(&fake, &words(line, &["--dry-run"])).await;
        let said = [tried.text(), &tried.err].concat();
        let is_begun = tried.code == 0 && said.starts_with("this would ") && said.ends_with("; nothing was changed\n");
        assert!(is_begun || (tried.code == 1 && said.starts_with("error: ")), "{line}: {tried:?}");
        assert_eq!(fake.calls(call), (0, 1), "{line}");
    }
    assert_eq!(run(&fake, &["action", "list"]).await.text(), "no actions\n");

    let split = run(&fake, &["shard", "split", "4", "--dry-run"]).await;
    assert_eq!(split.text(), "this would split shard 4: shard 9 begins at middle; nothing was changed\n");
    let json = run(&fake, &["shard", "move", "4", "--from", "2", "--to", "1", "--dry-run", "-o", "json"]).await.json();
    assert_eq!((&json["dry_run"], &json["action"]["kind"]), (&json!(true), &json!("move replica")));
    let refused = run(&fake, &["node", "drain", "1", "--dry-run"]).await;
    assert!(refused.err.contains("one voter would be left"), "{refused:?}");
}

/// They would ignore that it is one, and make the change.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dry_run_is_not_sent_to_nodes_that_do_not_support_it() {
    let fake = Fake::start().await;
    fake.set_feature_level(5);
    for (call, line) in CHANGES {
        let refused = run(&fake, &words(line, &["--dry-run"])).await;
        assert!(refused.code == 1 && refused.err.contains("kvctl upgrade finish"), "{line}: {refused:?}");
        assert_eq!(fake.calls(call), (0, 0), "{line}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_zone_and_weight_of_a_node_are_set_independently() {
    let fake = Fake::start().await;
    let set = run(&fake, &["node", "set", "1", "--zone", "eu-1", "--weight", "0.5"]).await;
    assert_eq!(set.text(), "node 1 has zone eu-1 and weight 0.5\n", "{set:?}");
    let json = run(&fake, &["node", "set", "1", "--zone", "", "-o", "json"]).await.json();
    assert_eq!((&json["node"]["zone"], &json["node"]["weight"]), (&json!(""), &json!(1.0)));
    let taken = run(&fake, &["node", "set", "1", "--zone", "", "--dry-run"]).await;
    assert_eq!(taken.text(), "this would give node 1 no zone and weight 1; nothing was changed\n");
    for (weight, why) in [("0", "between 0.01 and 100"), ("heavy", "not a number"), ("0.333", "two decimals")] {
        let refused = run(&fake, &["node", "set", "1", "--weight", weight]).await;
        assert!(refused.code == 2 && refused.err.contains(why), "{refused:?}");
    }
    assert_eq!(fake.calls("update_node"), (2, 1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_split_policy_and_leader_zone_of_a_keyspace_can_be_set() {
    let fake = Fake::start().await;
    let update = async |more: &[&str]| {
        run(&fake, &[&["keyspace", "update", "default", "-o", "json"], more].concat()).await.json()["keyspace"].clone()
    };
    let set = update(&["--split", "off", "--split-size", "2GiB", "--leader-zones", "a, b"]).await;
    assert_eq!((&set["split"], &set["split_bytes"]), (&json!("off"), &json!(2_u64 << 30)));
    assert_eq!(set["leader_zones"], json!(["a", "b"]));
    assert_eq!(update(&["--leader-zones", ""]).await["leader_zones"], json!([]));
    assert_eq!(run(&fake, &["keyspace", "update", "default"]).await.code, 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn load_and_balance_are_explained_as_text_and_as_json() {
    let fake = Fake::start().await;
    let busy = run(&fake, &["shard", "top"]).await;
    assert!(busy.text().contains("41,210") && busy.text().contains("user:1 71 %"), "{busy:?}");
    let json = run(&fake, &["shard", "top", "default", "--limit", "1", "-o", "json"]).await.json();
    assert_eq!((&json["shards"][0]["cores"], &json["shards"][0]["keys"][0]["share"]), (&json!(1.31), &json!(0.71)));
    assert_eq!(run(&fake, &["shard", "top", "quiet"]).await.text(), "no recent reads or writes\n");

    let paused = async || run(&fake, &["balance", "plan", "-o", "json"]).await.json()["paused"].clone();
    let spread = run(&fake, &["balance", "plan"]).await;
    assert!(spread.text().ends_with("there is nothing to do.\n"), "{spread:?}");
    assert_eq!((run(&fake, &["balance", "pause"]).await.code, paused().await), (0, Value::Bool(true)));
    let held_back = run(&fake, &["balance", "plan"]).await;
    assert!(held_back.text().contains("kvctl balance resume"), "{held_back:?}");
    assert_eq!((run(&fake, &["balance", "resume"]).await.code, paused().await), (0, Value::Bool(false)));
}
