//! Keeps non-standard words out of the manual, `--help`, test names and the comments of `tests/`, and keeps the terms
//! that users search for in the manual.
//!
//! Not here: links (`manual`). CONTRIBUTING.md has the style rules.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};
use kv_tests::servers::node::binary;
use kv_tests::source_tree::workspace;

use super::guarantees::Tests;

/// Rejected words and phrases, each with its replacement. Plurals with `s` are rejected too.
const REJECTED: [(&str, &str); 12] = [
    ("whoever", "the actor's name"),
    ("somebody", "the actor's name"),
    ("anew", "again"),
    ("lately", "recently"),
    ("processor", "CPU"),
    ("folder", "directory"),
    ("sealed", "encrypted"),
    ("closed cluster", "secure cluster"),
    ("open cluster", "insecure cluster"),
    ("cut in two", "split"),
    ("cease to exist", "expire"),
    ("ceases to exist", "expires"),
];

/// Words that stand in for a noun. They are correct English, but a text with many of them no longer names its subject.
const VAGUE: [&str; 3] = ["what", "whatever", "nobody"];
const VAGUE_PER_THOUSAND_WORDS_MAX: usize = 3;

/// The programs of released versions, which never change.
const WITHOUT_RELEASES: &str = ":!tests/compat/releases";
const WITHOUT_CLIENT_PROGRAM: &str = ":!tests/compat/client-program/main.rs";

const SEARCHED_TERMS: [&str; 10] = [
    "api key",
    "disaster recovery",
    "encryption at rest",
    "fencing token",
    "isolation",
    "leader election",
    "point-in-time recovery",
    "rate limit",
    "role-based",
    "rolling upgrade",
];

/// Returns the text's words in lower case between single spaces, without Markdown code. Identifiers, flags and paths
/// stay whole, so that a released name such as `--sealed` or `backup_folder` matches no word.
fn normalized(text: &str) -> String {
    let prose = text.split('`').step_by(2).collect::<Vec<_>>().join(" ").to_lowercase();
    let words = prose.split(|character: char| !character.is_alphanumeric() && !"-_/".contains(character));
    format!(" {} ", words.filter(|word| !word.is_empty()).collect::<Vec<_>>().join(" "))
}

fn violations(source: &str, text: &str) -> Vec<String> {
    let text = normalized(text);
    let is_used = |word: &str| text.contains(&format!(" {word} ")) || text.contains(&format!(" {word}s "));
    let found = REJECTED.iter().filter(|(word, _)| is_used(word));
    found.map(|(word, replacement)| format!("{source}: replace {word:?} with {replacement}")).collect()
}

/// Returns the path and text of each tracked file that matches the git pathspecs.
fn files(pathspecs: &[&str]) -> Result<Vec<(String, String)>> {
    let listed = Command::new("git").arg("ls-files").args(pathspecs).current_dir(workspace()).output()?;
    let paths = String::from_utf8(listed.stdout)?;
    ensure!(paths.lines().count() > 20, "too few files match {pathspecs:?}: {paths}");
    paths.lines().map(|path| Ok((path.to_owned(), fs::read_to_string(workspace().join(path))?))).collect()
}

/// Returns the whole-line comments of a Rust or Python file, and Python's docstrings.
fn comments(path: &str, source: &str) -> String {
    let is_python = Path::new(path).extension().is_some_and(|extension| extension == "py");
    let marker = if is_python { "# " } else { "//" };
    let lines = source.lines().filter_map(|line| line.trim_start().strip_prefix(marker));
    let parts: Vec<&str> = source.split("\"\"\"").collect();
    // A string in triple quotes is a docstring if it begins a line.
    let docstrings = parts.as_chunks::<2>().0.iter().filter_map(|pair| match pair {
        [code, text] if is_python && (code.is_empty() || code.trim_end_matches(' ').ends_with('\n')) => Some(*text),
        _ => None,
    });
    lines.map(|line| line.trim_start_matches(['/', '!'])).chain(docstrings).collect::<Vec<_>>().join("\n")
}

/// Returns the commands that a help text lists: the entries of all sections whose heading ends in "commands:".
fn subcommands(help: &str) -> impl Iterator<Item = &str> {
    let sections = help.split("\n\n").filter_map(|section| section.split_once('\n'));
    let lists = sections.filter(|(heading, _)| heading.to_lowercase().ends_with("commands:"));
    let names = lists.flat_map(|(_, list)| list.lines()).filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
    names.filter(|name| !name.is_empty() && *name != "help")
}

#[test]
fn the_manual_uses_standard_words() -> Result<()> {
    let found: Vec<String> = files(&["*.md"])?.iter().flat_map(|(path, text)| violations(path, text)).collect();
    ensure!(found.is_empty(), "{}", found.join("\n"));
    Ok(())
}

#[test]
fn the_comments_of_tests_use_standard_words() -> Result<()> {
    let mut found = Vec::new();
    let mut all_text = String::new();
    for (path, source) in files(&["tests/*.rs", "tests/*.py", WITHOUT_RELEASES, WITHOUT_CLIENT_PROGRAM])? {
        let text = comments(&path, &source);
        found.extend(violations(&path, &text));
        all_text += &normalized(&text);
    }
    ensure!(found.is_empty(), "{}", found.join("\n"));
    let words = all_text.split_whitespace().count();
    let vague = all_text.split_whitespace().filter(|word| VAGUE.contains(word)).count();
    ensure!(vague * 1000 <= words * VAGUE_PER_THOUSAND_WORDS_MAX, "{vague} of {words} words are among {VAGUE:?}");
    Ok(())
}

#[test]
fn test_names_use_standard_words() -> Result<()> {
    let mut found = Vec::new();
    for name in Tests::of_workspace()?.names() {
        found.extend(violations(name, &name.replace('_', " ")));
        let vague = name.split('_').filter(|word| VAGUE.contains(word));
        found.extend(vague.map(|word| format!("{name}: replace {word:?} with a noun")));
    }
    ensure!(found.is_empty(), "{}", found.join("\n"));
    Ok(())
}

#[test]
fn the_manual_has_the_terms_that_users_search_for() -> Result<()> {
    let manual: String =
        files(&["docs/*.md", ":!docs/adr", ":!docs/testing"])?.iter().map(|(_, text)| normalized(text)).collect();
    for term in SEARCHED_TERMS {
        ensure!(manual.contains(term), "the manual never says {term:?}");
    }
    Ok(())
}

#[test]
fn the_help_of_every_command_uses_standard_words() -> Result<()> {
    let mut pending = vec![("kvctl", String::new()), ("kv-node", String::new())];
    let mut found = Vec::new();
    let mut checked = 0;
    while let Some((program, command)) = pending.pop() {
        let output = Command::new(binary(program)?).args(command.split_whitespace()).arg("--help").output()?;
        ensure!(output.status.success(), "{program}{command} --help failed");
        let help = String::from_utf8(output.stdout)?;
        found.extend(violations(&format!("{program}{command} --help"), &help));
        pending.extend(subcommands(&help).map(|name| (program, format!("{command} {name}"))));
        checked += 1;
    }
    ensure!(checked > 130, "only {checked} commands were found");
    ensure!(found.is_empty(), "{}", found.join("\n"));
    Ok(())
}

#[test]
fn words_are_found_across_lines_but_not_in_released_names() {
    assert_eq!(violations("page", "Whoever runs closed\n  clusters needs processors.").len(), 3);
    assert_eq!(comments("a.rs", "//! One\nlet folder = 1;\n    /// two"), " One\n two");
    assert_eq!(comments("a.py", "\"\"\"One\"\"\"\nfolder = \"\"\"data\"\"\"\n# two"), "two\nOne");
    assert_eq!(violations("page", "Set backup_folder or --sealed, which JSON calls `sealed`."), Vec::<String>::new());
}
