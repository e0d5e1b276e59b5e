//! A production build contains no test features, and no build of `kv-node` obeys them.
//!
//! Not here: the tests that use failpoints (`failpoints`).

use std::process::Command;

use anyhow::{Result, ensure};
use kv_tests::servers::dev_node::DevNode;
use kv_tests::servers::node::binary;
use kv_tests::source_tree::workspace;

fn output_of(command: &mut Command) -> Result<String> {
    Ok(String::from_utf8(command.current_dir(workspace()).output()?.stdout)?)
}

#[test]
fn a_product_build_has_no_failpoints() -> Result<()> {
    let cargo = std::env::var("CARGO").unwrap_or_else(|_| "cargo".to_owned());
    let arguments =
        "tree --locked --offline --package kv-node --package kvctl --edges normal --prefix none --format {p},{f},";
    let tree = output_of(Command::new(cargo).args(arguments.split(' ')))?;
    ensure!(tree.contains("kv-raft"), "cargo tree says nothing");
    for line in tree.lines() {
        let is_for_tests = ["fail ", "turmoil "].iter().any(|name| line.starts_with(name))
            || [",failpoints,", ",sim,", ",test-util,"].iter().any(|feature| line.contains(feature));
        ensure!(!is_for_tests, "the programs depend on {line}");
    }
    Ok(())
}

/// A local build links the same libraries into `kv-node` and `kv-node-failpoints`.
#[tokio::test]
async fn kv_node_ignores_the_variables_of_failpoints() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let seen = directory.path().join("seen");
    let mut command = DevNode::command()?;
    command.env("FAILPOINTS", "data.open=panic;replica.propose=panic;apply.write=panic").env("FAILPOINTS_SEEN", &seen);
    let node = DevNode::start(command.env("KNOWN_FEATURE_LEVEL", "1")).await?;
    // Counters need a later feature level than 1.
    node.client().await?.increment("visits", 1).await?;
    ensure!(!seen.exists(), "kv-node recorded failpoints");
    ensure!(node.stop().await?.success(), "kv-node failed");
    Ok(())
}

#[test]
fn both_programs_show_the_commit() -> Result<()> {
    for program in ["kv-node", "kvctl"] {
        let printed = output_of(Command::new(binary(program)?).arg("--version"))?;
        let commit =
            printed.trim().strip_prefix(&format!("{program} {}+", env!("CARGO_PKG_VERSION"))).unwrap_or_default();
        let kind = output_of(Command::new("git").args(["cat-file", "-t", commit]))?;
        ensure!(kind.trim() == "commit", "{printed:?} names no commit of this clone");
    }
    Ok(())
}
