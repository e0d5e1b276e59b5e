//! Parses the list in docs/testing/failpoints.md, which has the failpoints of each trigger, and compares it with the
//! failpoints in the code.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use anyhow::{Context as _, Result, ensure};
use kv_tests::campaign::setting;
use kv_tests::files::files_below;
use kv_tests::source_tree::workspace;

/// The activity that makes a node reach a failpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Trigger {
    Start,
    Lead,
    Vote,
    Send,
    Group,
    Stop,
    Truncate,
    Bootstrap,
    Join,
    Transact,
    Reshard,
    /// Panics as a bug would, for chosen requests: see the module `panics`.
    Bug,
    /// Commits a Redis transaction that exceeds a log entry: see `tests/redis/test_large.py`.
    Staged,
    /// Loads or overwrites much data, in the tests of power cuts.
    Bulk,
}

/// Returns the trigger of each failpoint. An item of the page's list has a trigger in bold, and its failpoints as code.
pub(crate) fn table() -> Result<BTreeMap<String, Trigger>> {
    let text = fs::read_to_string(workspace().join("docs/testing/failpoints.md"))?;
    let (_, list) = text.split_once("\n## All failpoints\n").context("the page has no list of failpoints")?;
    let mut found = BTreeMap::new();
    for item in list.split("\n- **").skip(1) {
        let (trigger, names) = item.split_once("**").context("a trigger")?;
        let trigger = match trigger {
            "start" => Trigger::Start,
            "lead" => Trigger::Lead,
            "vote" => Trigger::Vote,
            "send" => Trigger::Send,
            "group" => Trigger::Group,
            "stop" => Trigger::Stop,
            "bootstrap" => Trigger::Bootstrap,
            "join" => Trigger::Join,
            "truncate" => Trigger::Truncate,
            "transact" => Trigger::Transact,
            "reshard" => Trigger::Reshard,
            "bug" => Trigger::Bug,
            "staged" => Trigger::Staged,
            "bulk" => Trigger::Bulk,
            other => anyhow::bail!("the trigger {other:?} is unknown"),
        };
        for name in names.split('`').skip(1).step_by(2) {
            ensure!(found.insert(name.to_owned(), trigger).is_none(), "{name} is listed twice");
        }
    }
    Ok(found)
}

/// The failpoints of these kinds: all of them in the long tier, and up to `in_gate` that the seed chooses in the gate.
/// `FAILPOINT_ONLY=log.write,data.` selects by prefix, and `FAILPOINT_SHARE=3` takes a third in either tier.
pub(crate) fn chosen(of: &[Trigger], in_gate: usize) -> Result<Vec<(String, Trigger)>> {
    let only = std::env::var("FAILPOINT_ONLY").ok();
    let is_chosen = |name: &str| only.as_deref().is_none_or(|only| only.split(',').any(|only| name.starts_with(only)));
    let all: Vec<_> = table()?.into_iter().filter(|(name, trigger)| of.contains(trigger) && is_chosen(name)).collect();
    let share = setting("FAILPOINT_SHARE", all.len().div_ceil(in_gate) as u64, 1).min(all.len() as u64).max(1);
    let from = usize::try_from(kv_tier::seed() % share)?;
    Ok(all.into_iter().skip(from).step_by(usize::try_from(share)?).collect())
}

#[test]
fn the_table_lists_exactly_the_failpoints_in_the_code() -> Result<()> {
    let mut named = BTreeSet::new();
    for directory in ["kv-raft/src", "kv-node"] {
        let files = files_below(&workspace().join(directory))?;
        for file in files.into_iter().filter(|file| file.extension().is_some_and(|kind| kind == "rs")) {
            let text = fs::read_to_string(&file)?;
            for part in text.split("failpoint!(\"").skip(1) {
                let name = part.split('"').next().unwrap_or_default();
                ensure!(named.insert(name.to_owned()), "{name} is used twice, also in {}", file.display());
            }
        }
    }
    let table: BTreeSet<String> = table()?.into_keys().collect();
    assert_eq!(named.difference(&table).collect::<Vec<_>>(), Vec::<&String>::new(), "not in the table");
    assert_eq!(table.difference(&named).collect::<Vec<_>>(), Vec::<&String>::new(), "not in the code");
    Ok(())
}
