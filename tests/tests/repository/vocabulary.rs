//! Keeps non-standard words out of the manual and `--help`, and the terms that users search for in the manual.
//!
//! Not here: links (`manual`). CONTRIBUTING.md has the style rules.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};
use kv_tests::servers::node::binary;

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

/// Returns the path and text of each tracked file that matches a git pathspec.
fn pages(pathspec: &str) -> Result<Vec<(String, String)>> {
    let workspace = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let listed = Command::new("git").args(["ls-files", pathspec]).current_dir(&workspace).output()?;
    let paths = String::from_utf8(listed.stdout)?;
    ensure!(paths.lines().count() > 20, "the manual is missing: {paths}");
    paths.lines().map(|path| Ok((path.to_owned(), fs::read_to_string(workspace.join(path))?))).collect()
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
    let found: Vec<String> = pages("*.md")?.iter().flat_map(|(path, text)| violations(path, text)).collect();
    ensure!(found.is_empty(), "{}", found.join("\n"));
    Ok(())
}

#[test]
fn the_manual_has_the_terms_that_users_search_for() -> Result<()> {
    let manual: String = pages(":(glob)docs/*.md")?.iter().map(|(_, text)| normalized(text)).collect();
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
    assert_eq!(violations("page", "Set backup_folder or --sealed, which JSON calls `sealed`."), Vec::<String>::new());
}
