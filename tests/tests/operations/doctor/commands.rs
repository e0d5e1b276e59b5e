//! The real programs accept every command that doctor and the console can print.
//!
//! The commands are taken from the source code, because no cluster has all problems. Each runs with a login or a
//! configuration file that does not exist, so that it fails just after its arguments are parsed.

use std::collections::BTreeSet;
use std::fs;

use anyhow::{Result, ensure};
use kv_tests::command_output::CommandOutput;
use kv_tests::files::files_below;
use kv_tests::servers::node::binary;
use kv_tests::source_tree::workspace;
use tokio::process::Command;

const MISSING: &str = "does-not-exist";

/// Examples for the placeholders that cannot be `1`. Those for optional flags are empty.
const EXAMPLES: &[(&str, &str)] = &[
    ("DIR {}", "DIR"),
    ("HOST:PORT,...", "127.0.0.1:1"),
    ("SIZE", "1GiB"),
    ("DURATION", "1h"),
    ("--ops N", "--ops 1"),
    ("{shortest}", "1h"),
    ("{kind}", "--hash"),
    ("{verb}", "list"),
];

/// Phrases that only name a command.
const MENTIONS: &[&str] = &["kvctl consumer show", "kvctl tenant erase", "kvctl security"];

/// Returns the commands in the string literals of production code.
fn templates() -> Result<BTreeSet<String>> {
    let mut found = BTreeSet::new();
    for directory in ["kv-client/view/src", "kv-node/web/src/console"] {
        for file in files_below(&workspace().join(directory))? {
            if file.extension().is_none_or(|extension| extension != "rs")
                || file.strip_prefix(workspace())?.to_string_lossy().contains("tests")
            {
                continue;
            }
            let source = fs::read_to_string(file)?.replace("\\\n", "");
            let code = source.split("mod tests {").next().unwrap_or_default();
            let is_command = |text: &&str| text.starts_with("kvctl ") || text.starts_with("kv-node ");
            let literals =
                code.split('"').filter(is_command).filter(|text| !text.ends_with('.') && !MENTIONS.contains(text));
            found.extend(
                literals.flat_map(|text| text.split(['|', '&'])).map(str::trim).filter(is_command).map(str::to_owned),
            );
        }
    }
    Ok(found)
}

/// Fills in the placeholders. One that is appended to a word stands for optional text.
fn example(template: &str) -> String {
    let mut line = EXAMPLES.iter().fold(template.to_owned(), |line, (from, to)| line.replace(from, to));
    while let Some((before, rest)) = line.split_once('{')
        && let Some((_, after)) = rest.split_once('}')
    {
        line = format!("{before}{}{after}", if before.ends_with([' ', '=']) { "1" } else { "" });
    }
    line
}

/// Returns the program's error if it does not accept the command line.
async fn refusal(line: &str) -> Result<Option<String>> {
    let home = tempfile::tempdir()?;
    let mut words = line.split_whitespace();
    let mut command = Command::new(binary(words.next().unwrap_or_default())?);
    command.args(words).current_dir(home.path()).env_clear().env("HOME", home.path()).kill_on_drop(true);
    command.envs([("KV_ENDPOINTS", "127.0.0.1:1"), ("KV_CONTEXT", MISSING), ("KV_CONFIG", MISSING)]);
    let error = CommandOutput::of(&mut command).await?.stderr;
    let is_parsed = error.contains(MISSING) && !error.contains("Usage:");
    Ok((!is_parsed).then(|| format!("{line}\n{error}")))
}

#[tokio::test]
async fn every_suggested_command_is_accepted_by_its_program() -> Result<()> {
    for wrong in ["kvctl node drain", "kvctl node drain x", "kvctl doctor --slow", "kv-node --secret FILE"] {
        ensure!(refusal(wrong).await?.is_some(), "{wrong} counts as accepted");
    }
    let lines: BTreeSet<String> = templates()?.iter().map(String::as_str).map(example).collect();
    ensure!(lines.len() > 50, "too few commands were found: {lines:?}");
    let mut refusals = Vec::new();
    for line in lines {
        refusals.extend(refusal(&line).await?);
    }
    ensure!(refusals.is_empty(), "{}", refusals.join("\n"));
    Ok(())
}
