//! A production build contains no test features.
//!
//! Not here: the tests that use failpoints (`failpoints`).

use anyhow::{Result, ensure};
use kv_tests::source_tree::workspace;

#[test]
fn a_product_build_has_no_failpoints() -> Result<()> {
    let cargo = std::env::var("CARGO").unwrap_or_else(|_| "cargo".to_owned());
    let tree = std::process::Command::new(cargo)
        .args(["tree", "--locked", "--offline", "--package", "kv-node", "--edges", "normal", "--prefix", "none"])
        .current_dir(workspace())
        .output()?;
    let tree = String::from_utf8(tree.stdout)?;
    ensure!(tree.contains("kv-raft"), "cargo tree says nothing");
    ensure!(!tree.lines().any(|line| line.starts_with("fail ")), "kv-node depends on the crate fail");
    Ok(())
}
