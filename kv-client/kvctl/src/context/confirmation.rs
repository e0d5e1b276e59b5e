//! Prompts the user to confirm a destructive command.

use std::io::{IsTerminal as _, Write as _};

use crate::context::Context;
use crate::io::exit::Failure;
use crate::io::input::Input;

/// Maximum length of the answer to a confirmation prompt.
const ANSWER_BYTES_MAX: usize = 1024;

impl Context {
    /// Prompts for confirmation before deleting data. Fails if standard input is not a terminal.
    pub(crate) async fn confirm(&self, question: &str) -> Result<(), Failure> {
        self.confirm_that(question, "this deletes data", "nothing was deleted").await
    }

    /// Prompts for confirmation of a dangerous operation. The error states `danger` if there is no terminal, and
    /// `not_done` if the user declines.
    pub(crate) async fn confirm_that(&self, question: &str, danger: &str, not_done: &str) -> Result<(), Failure> {
        if !std::io::stdin().is_terminal() {
            return Err(Failure::usage(format!("{danger}: add --yes to confirm")));
        }
        self.if_stopped(Failure::interrupted(format!("interrupted: {not_done}")));
        match ask(question).await {
            Ok(answer) if answer.trim_ascii() == b"yes" => Ok(()),
            Ok(_) | Err(_) => Err(Failure::no("NOT_CONFIRMED", not_done)),
        }
    }
}

/// Prints a prompt and reads one line from standard input.
async fn ask(question: &str) -> std::io::Result<Vec<u8>> {
    let mut error = std::io::stderr();
    write!(error, "{question} ").and_then(|()| error.flush())?;
    let answer = Input::standard()?.take(Some(b'\n'), ANSWER_BYTES_MAX).await?;
    if !answer.ends_with(b"\n") {
        // After Ctrl-D, the cursor is still on the prompt's line.
        writeln!(error)?;
    }
    Ok(answer)
}
