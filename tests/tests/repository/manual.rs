//! Checks the form of the manual: its links and the paths that other files name lead to a page and a heading, table
//! cells are short, guides describe only the current build, decision records name their amendments, and the README's
//! program is one that other tests run.
//!
//! Not here: whether the pages are true (guarantees; kv-node, config).

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use kv_tests::source_tree::workspace;

/// A table cell holds a phrase. A longer text belongs in a paragraph.
const WORDS_PER_CELL_MAX: usize = 40;

/// Git pathspecs of the guides. The command reference is generated, and `upgrading.md` describes older builds.
const GUIDES: [&str; 6] = [
    ":(glob)docs/*.md",
    "docs/develop/*.md",
    "docs/redis/*.md",
    "docs/etcd/*.md",
    ":!docs/redis/commands.md",
    ":!docs/upgrading.md",
];

/// The cookbook's path in earlier releases. Below `tests/compat`, their frozen programs and the recorder name it.
const RELEASED_COOKBOOK: &str = "docs/cookbook.md";

/// This file, whose examples name pages that do not exist.
const WITHOUT_THIS_FILE: &str = ":!tests/tests/repository/manual.rs";

/// Returns the paths that a git command lists, relative to the workspace.
fn git_files(command: &[&str], pathspecs: &[&str]) -> Result<Vec<String>> {
    let listed = Command::new("git").args(command).arg("--").args(pathspecs).current_dir(workspace()).output()?;
    let paths: Vec<String> = String::from_utf8(listed.stdout)?.lines().map(str::to_owned).collect();
    ensure!(paths.len() > 20, "too few files match {pathspecs:?}: {paths:?}");
    Ok(paths)
}

/// Fails with everything that `find` reports in the pages that match the git pathspecs.
fn refuse(heading: &str, pathspecs: &[&str], find: fn(&str) -> Vec<String>) -> Result<()> {
    let mut found = Vec::new();
    for page in git_files(&["ls-files"], pathspecs)? {
        let text = fs::read_to_string(workspace().join(&page))?;
        found.extend(find(&text).into_iter().map(|fault| format!("{page}: {fault}")));
    }
    ensure!(found.is_empty(), "{heading}:\n{}", found.join("\n"));
    Ok(())
}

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

/// Whether the file exists, and has the heading if it is a page and the anchor is not empty.
fn target_exists(target: &Path, anchor: &str) -> Result<bool> {
    Ok(target.exists()
        && (anchor.is_empty()
            || target.extension().is_none_or(|kind| kind != "md")
            || anchors(&fs::read_to_string(target)?).contains(anchor)))
}

fn broken(page: &Path) -> Result<Vec<String>> {
    let text = fs::read_to_string(page)?;
    let mut found = Vec::new();
    for link in links(&text) {
        let (path, anchor) = link.split_once('#').unwrap_or((link, ""));
        let target = if path.is_empty() { page.to_owned() } else { page.with_file_name("").join(path) };
        if !target_exists(&target, anchor)? {
            found.push(format!("{}: {link}", page.display()));
        }
    }
    Ok(found)
}

/// Returns each page below `docs/` that a source file names, with its anchor or an empty one. A path in a URL belongs to
/// another project, and one after a colon, as in `git show COMMIT:PATH`, to another commit.
fn named_pages(source: &str) -> Vec<(&str, &str)> {
    let ends_path = |c: char| !c.is_ascii_alphanumeric() && !matches!(c, '/' | '.' | '_' | '-' | '#');
    let mut found = Vec::new();
    for (start, _) in source.match_indices("docs/") {
        let (before, rest) = source.split_at(start);
        let prefix = before.rsplit(char::is_whitespace).next().unwrap_or_default();
        let link = rest.split(ends_path).next().unwrap_or_default().trim_end_matches('.');
        let (page, anchor) = link.split_once('#').unwrap_or((link, ""));
        if page.ends_with(".md") && !prefix.ends_with(':') && !prefix.contains("://") {
            found.push((page, anchor));
        }
    }
    found
}

fn long_cells(text: &str) -> Vec<String> {
    let mut found = Vec::new();
    for row in prose(text).filter(|line| line.trim_start().starts_with('|')) {
        // An escaped bar is a part of its cell.
        let row = row.replace("\\|", "/");
        let long = row.split('|').filter(|cell| cell.split_whitespace().count() > WORDS_PER_CELL_MAX);
        found.extend(long.map(|cell| cell.trim().to_owned()));
    }
    found
}

/// Returns the words outside of code blocks and link targets, in lower case. A word may contain a colon, so that a
/// fingerprint such as `sha256:1f0c93ab` is one word.
fn words(text: &str) -> Vec<String> {
    let text = prose(text).collect::<Vec<_>>().join(" ").to_lowercase();
    let mut parts = text.split("](");
    let mut visible = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        visible.push(' ');
        visible.push_str(part.split_once(')').map_or(part, |(_, rest)| rest));
    }
    let words = visible.split(|c: char| !c.is_alphanumeric() && c != ':').map(|word| word.trim_end_matches(':'));
    words.filter(|word| !word.is_empty()).map(str::to_owned).collect()
}

/// Whether the word mixes hexadecimal digits and letters. So does the name of the signature scheme Ed25519.
fn is_commit_hash(word: &str) -> bool {
    word != "ed25519"
        && (7..=40).contains(&word.len())
        && word.chars().all(|c| c.is_ascii_hexdigit())
        && word.chars().any(|c| c.is_ascii_digit())
        && word.chars().any(|c| c.is_ascii_alphabetic())
}

/// Returns the commit hashes and then the numbered feature levels that a page names.
fn named_builds(text: &str) -> Vec<String> {
    let words = words(text);
    let mut found: Vec<String> = words.iter().filter(|word| is_commit_hash(word)).cloned().collect();
    for phrase in words.windows(3) {
        if let [first, second, number] = phrase
            && first == "feature"
            && second.starts_with("level")
            && number.parse::<u32>().is_ok()
        {
            found.push(phrase.join(" "));
        }
    }
    found
}

/// Returns the paragraph with the status of a decision record.
fn status(record: &str) -> Option<&str> {
    record.split("\n\n").find(|paragraph| paragraph.starts_with("**Status:**"))
}

/// Returns the faults in the statuses of decision records, whose texts are given by file name. A status links to the
/// records that it amends, and their statuses must link back, or a reader would take a replaced decision as current.
fn status_faults(records: &BTreeMap<String, String>) -> Vec<String> {
    let mut found = Vec::new();
    for (name, text) in records {
        let Some(own_status) = status(text) else {
            found.push(format!("{name} has no status"));
            continue;
        };
        for other in links(own_status).map(linked_file) {
            let Some(other_status) = records.get(other).and_then(|record| status(record)) else { continue };
            if !links(other_status).any(|link| linked_file(link) == name.as_str()) {
                found.push(format!("the status of {other} does not link to {name}"));
            }
        }
    }
    found
}

fn linked_file(link: &str) -> &str {
    link.split_once('#').map_or(link, |(file, _)| file)
}

#[test]
fn every_relative_link_has_a_target() -> Result<()> {
    let mut found = Vec::new();
    for page in git_files(&["ls-files"], &["*.md"])? {
        found.extend(broken(&workspace().join(page))?);
    }
    ensure!(found.is_empty(), "links that lead nowhere:\n{}", found.join("\n"));
    Ok(())
}

/// This includes the frozen releases, because their programs and charts still send users to these pages.
#[test]
fn every_page_that_a_source_file_names_exists() -> Result<()> {
    let mut found = Vec::new();
    for file in git_files(&["grep", "-I", "-l", "-F", "docs/"], &[".", ":!*.md", WITHOUT_THIS_FILE])? {
        let bytes = fs::read(workspace().join(&file))?;
        let source = String::from_utf8_lossy(&bytes);
        for (page, anchor) in named_pages(&source) {
            let is_released = page == RELEASED_COOKBOOK && file.starts_with("tests/compat/");
            if !is_released && !target_exists(&workspace().join(page), anchor)? {
                found.push(format!("{file}: {page} {anchor}"));
            }
        }
    }
    ensure!(found.is_empty(), "pages or headings that do not exist:\n{}", found.join("\n"));
    Ok(())
}

#[test]
fn no_table_cell_exceeds_the_word_limit() -> Result<()> {
    refuse(&format!("table cells of more than {WORDS_PER_CELL_MAX} words"), &["*.md", ":!docs/adr"], long_cells)
}

#[test]
fn no_guide_names_a_commit_or_a_feature_level() -> Result<()> {
    refuse("remarks on builds that belong in docs/upgrading.md", &GUIDES, named_builds)
}

#[test]
fn amended_decision_records_link_to_their_amendments() -> Result<()> {
    let mut records = BTreeMap::new();
    for path in git_files(&["ls-files"], &["docs/adr/0*.md"])? {
        let text = fs::read_to_string(workspace().join(&path))?;
        records.insert(path.trim_start_matches("docs/adr/").to_owned(), text);
    }
    let found = status_faults(&records);
    ensure!(found.is_empty(), "incomplete statuses of decision records:\n{}", found.join("\n"));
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

#[test]
fn named_pages_are_found_except_in_urls_and_other_commits() {
    let source =
        "See docs/a.md. (../docs/b/c.md#d-e) docs/*.md docs/bench v1:docs/old.md https://example.com/docs/f.md";
    assert_eq!(named_pages(source), [("docs/a.md", ""), ("docs/b/c.md", "d-e")]);
}

#[test]
fn a_missing_status_and_a_missing_amendment_link_are_found() {
    let records = [
        ("1.md", "# 1\n\n**Status:** accepted. Amended by\n[2](2.md#part).\n\nSee [3](3.md)."),
        ("2.md", "# 2\n\n**Status:** accepted. Amends [1](1.md)."),
        ("3.md", "# 3\n\n**Status:** accepted. Amends [1](1.md)."),
        ("4.md", "# 4\n\nSee [1](1.md)."),
    ];
    let records = BTreeMap::from(records.map(|(name, text)| (name.to_owned(), text.to_owned())));
    assert_eq!(status_faults(&records), ["the status of 1.md does not link to 3.md", "4.md has no status"]);
}

#[test]
fn a_long_cell_is_found_in_tables_only() {
    let full = "word ".repeat(WORDS_PER_CELL_MAX);
    assert_eq!(long_cells(&format!("| {full}| {full}|\n{full}more\n```\n| {full}more |\n```\n")).len(), 0);
    assert_eq!(long_cells(&format!("| {full}more | {full}a\\|b |\n")).len(), 2);
}

#[test]
fn commits_and_feature_levels_are_found_across_links_and_lines() {
    let old = "Up to `07e7b54f`: needs [Feature level](upgrading.md#levels)\n17.";
    assert_eq!(named_builds(old), ["07e7b54f", "feature level 17"]);
    let current = "A feature level, level 1, Ed25519, `sha256:1f0c93ab`, 1000000 defaced keys.\n```\n07e7b54f\n```\n";
    assert_eq!(named_builds(current), Vec::<String>::new());
}
