//! Checks that every relative link in the manual names a file, and a heading in it if it names one, and that the
//! README's program is one that other tests run.
//!
//! Not here: whether the pages are true (guarantees; kv-node, config).

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use kv_tests::source_tree::workspace;

/// Lines outside of code blocks.
fn prose(text: &str) -> impl Iterator<Item = &str> {
    let mut is_code = false;
    text.lines().filter(move |line| {
        let is_fence = line.starts_with("```");
        is_code ^= is_fence;
        !is_code && !is_fence
    })
}

/// The anchors that GitHub gives the headings of a page.
fn anchors(text: &str) -> BTreeSet<String> {
    let headings = prose(text).filter(|line| line.starts_with('#'));
    let kept = |c: &char| c.is_alphanumeric() || matches!(c, ' ' | '-' | '_');
    let anchor = |line: &str| {
        let words = line.trim_start_matches('#').trim().to_lowercase();
        words.chars().filter(kept).collect::<String>().replace(' ', "-")
    };
    headings.map(anchor).collect()
}

fn links(text: &str) -> impl Iterator<Item = &str> {
    let targets = prose(text).flat_map(|line| line.split("](").skip(1));
    targets.filter_map(|rest| rest.split([')', ' ']).next()).filter(|link| !link.contains("://") && !link.is_empty())
}

fn broken(page: &Path) -> Result<Vec<String>> {
    let text = fs::read_to_string(page)?;
    let mut found = Vec::new();
    for link in links(&text) {
        let (path, anchor) = link.split_once('#').unwrap_or((link, ""));
        let target = if path.is_empty() { page.to_owned() } else { page.with_file_name("").join(path) };
        let leads = target.exists()
            && (anchor.is_empty()
                || target.extension().is_none_or(|kind| kind != "md")
                || anchors(&fs::read_to_string(&target)?).contains(anchor));
        if !leads {
            found.push(format!("{}: {link}", page.display()));
        }
    }
    Ok(found)
}

#[test]
fn every_relative_link_has_a_target() -> Result<()> {
    let listed = Command::new("git").args(["ls-files", "*.md"]).current_dir(workspace()).output()?;
    let pages: Vec<PathBuf> = String::from_utf8(listed.stdout)?.lines().map(|page| workspace().join(page)).collect();
    ensure!(pages.len() > 20, "the manual is missing: {pages:?}");
    let mut found = Vec::new();
    for page in &pages {
        found.extend(broken(page)?);
    }
    ensure!(found.is_empty(), "links that lead nowhere:\n{}", found.join("\n"));
    Ok(())
}

/// `tests/clients` and `tests/release` install the Python client and run the first program of its README.
#[test]
fn the_readme_shows_the_tested_python_program() -> Result<()> {
    let first_program = |page: &str| -> Result<String> {
        let text = fs::read_to_string(workspace().join(page))?;
        let block = text.split("```").find(|block| block.starts_with("python\n"));
        Ok(block.with_context(|| format!("{page} has no Python program"))?.to_owned())
    };
    let tested = "kv-client/python/README.md";
    ensure!(
        first_program("README.md")? == first_program(tested)?,
        "the README's program differs from that of {tested}"
    );
    Ok(())
}

#[test]
fn a_broken_link_is_found() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let page = directory.path().join("page.md");
    fs::write(&page, "# A `word`, two\n[a](#a-word-two) [b](#c) [d](none.md) [e](page.md#x)\n```\n[f](none)\n```\n")?;
    let found = broken(&page)?;
    let links: Vec<&str> = found.iter().filter_map(|fault| fault.rsplit(' ').next()).collect();
    ensure!(links == ["#c", "none.md", "page.md#x"], "{found:?}");
    Ok(())
}
