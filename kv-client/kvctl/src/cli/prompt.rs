//! The line editor of the interactive shell, with history and tab completion.
//!
//! Invariants: Ctrl-C interrupts a command or clears the line, but never ends the session.
//!
//! Not here: running a line (`shell`), finding completions (`completion`).

use std::ops::ControlFlow;

use kv_backup::local::create_directory;
use rustyline::completion::Completer;
use rustyline::error::ReadlineError;
use rustyline::hint::HistoryHinter;
use rustyline::history::FileHistory;
use rustyline::{CompletionType, Config, Editor, Helper, Highlighter, Hinter, Validator};

use crate::cli::completion::complete;
use crate::cli::report::report;
use crate::cli::shell::Shell;
use crate::io::exit::{Exit, Failure};
use crate::io::local::history_file;
use crate::io::values;

/// Maximum number of lines in the history file.
const HISTORY_LINES: usize = 10_000;

const WELCOME: &str = "\
Enter commands without the leading `kvctl`. `help` lists them, Tab completes,
`use KEYSPACE` switches keyspace, `exit` or Ctrl-D quits.";

/// Provides hints from the history, and completions that use the most recently fetched keyspace names.
#[derive(Helper, Highlighter, Hinter, Validator)]
struct EditorHelper {
    keyspaces: Vec<String>,
    #[rustyline(Hinter)]
    hinter: HistoryHinter,
}

impl Completer for EditorHelper {
    type Candidate = String;

    fn complete(&self, line: &str, pos: usize, _: &rustyline::Context<'_>) -> rustyline::Result<(usize, Vec<String>)> {
        let (before, after) = line.split_at_checked(pos).unwrap_or((line, ""));
        let (start, mut words) = complete(before, &self.keyspaces);
        if let [word] = words.as_mut_slice()
            && !after.starts_with(' ')
        {
            word.push(' ');
        }
        Ok((start, words))
    }
}

/// Reads and runs lines until the user quits.
pub(crate) fn run(shell: &mut Shell<'_>) -> Exit {
    let output = shell.context.output;
    let config = Config::builder()
        .completion_type(CompletionType::List)
        .max_history_size(HISTORY_LINES)
        .and_then(|config| config.history_ignore_dups(true))
        .map(|config| config.history_ignore_space(true).build());
    let editor = config.and_then(Editor::<EditorHelper, FileHistory>::with_config);
    let mut editor = match editor {
        Ok(editor) => editor,
        Err(error) => return report(&terminal(&error), &output),
    };
    editor.set_helper(Some(EditorHelper { keyspaces: Vec::new(), hinter: HistoryHinter {} }));
    let history = history_file();
    if let Some(file) = &history {
        // In the first session, neither the directory nor the file exists.
        drop(file.parent().map(create_directory));
        drop(editor.load_history(file));
    }
    output.note(WELCOME);
    shell.refresh_keyspaces();
    loop {
        if let Some(helper) = editor.helper_mut() {
            helper.keyspaces.clone_from(&shell.keyspaces);
        }
        let line = match editor.readline(&prompt(&shell.context.global.keyspace)) {
            Ok(line) => line,
            Err(ReadlineError::Interrupted | ReadlineError::Signal(_)) => continue,
            Err(ReadlineError::Eof) => return Exit::Ok,
            Err(error) => return report(&terminal(&error), &output),
        };
        if !line.trim().is_empty() {
            // Keep a leading space: it excludes the line from the history.
            drop(editor.add_history_entry(line.trim_end()));
        }
        let done = shell.run_line(&line, None);
        if let Some(file) = &history {
            drop(editor.append_history(file));
        }
        if let ControlFlow::Break(exit) = done {
            return exit;
        }
    }
}

fn prompt(keyspace: &str) -> String {
    match keyspace {
        "default" => "kv> ".to_owned(),
        keyspace => format!("kv {}> ", values::show(keyspace.as_bytes())),
    }
}

fn terminal(error: &ReadlineError) -> Failure {
    Failure::local("use", std::path::Path::new("the terminal"), &std::io::Error::other(error.to_string()))
}

#[cfg(test)]
mod tests {
    use rustyline::history::DefaultHistory;

    use super::*;

    fn completed(line: &str, pos: usize) -> Vec<String> {
        let helper = EditorHelper { keyspaces: Vec::new(), hinter: HistoryHinter {} };
        let history = DefaultHistory::new();
        helper.complete(line, pos, &rustyline::Context::new(&history)).unwrap().1
    }

    #[test]
    fn a_unique_completion_appends_a_space() {
        assert_eq!(completed("stat", 4), ["status "]);
        assert_eq!(completed("stat --cost", 4), ["status"], "there is one");
        assert_eq!(completed("node dr", 7), ["drain "]);
        assert!(completed("s", 1).iter().all(|word| !word.ends_with(' ')));
    }
}
