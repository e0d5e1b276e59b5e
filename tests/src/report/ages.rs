//! How old the tested commits were when `scripts/proof` last published its results.
//!
//! The first line of `ages.txt` has the commit and date of that time. Each other line has a tested commit, the days since it
//! was made, and the number of later commits that changed the code.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, bail};

use super::text::counted;

#[derive(Debug, Default)]
pub(super) struct Ages {
    /// The commit and the date up to which the ages are counted.
    pub(super) commit: String,
    pub(super) date: String,
    by_commit: BTreeMap<String, String>,
}

impl Ages {
    pub(super) fn read(directory: &Path) -> Result<Self> {
        let file = directory.join("ages.txt");
        let read = || Self::parse(&fs::read_to_string(&file)?);
        read().with_context(|| format!("reading {}", file.display()))
    }

    pub(super) fn parse(text: &str) -> Result<Self> {
        let mut lines = text.lines();
        let (commit, date) = lines.next().and_then(|line| line.split_once(' ')).context("no commit and date")?;
        let mut by_commit = BTreeMap::new();
        for line in lines {
            let [commit, days, changes] = Vec::from_iter(line.split(' '))[..] else {
                bail!("{line:?} is not a commit with two numbers");
            };
            let age = format!("{}, {}", counted(days.parse()?, "day"), counted(changes.parse()?, "commit"));
            by_commit.insert(commit.to_owned(), age);
        }
        Ok(Self { commit: commit.to_owned(), date: date.to_owned(), by_commit })
    }

    /// "2 days, 31 commits"; "unknown" if the publishing clone lacked the commit.
    pub(super) fn of(&self, commit: &str) -> &str {
        self.by_commit.get(commit).map_or("unknown", String::as_str)
    }
}
