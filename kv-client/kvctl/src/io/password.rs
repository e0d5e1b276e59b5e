//! Prompts for a password or passphrase with terminal echo disabled.

use std::io::{self, BufRead as _, Write as _};
use std::path::Path;

use rustix::termios::{LocalModes, OptionalActions, Termios, tcgetattr, tcsetattr};

use crate::io::exit::Failure;

/// Restores the terminal's settings when dropped, even if the prompt fails.
struct EchoGuard(Termios);

impl Drop for EchoGuard {
    fn drop(&mut self) {
        // The terminal may be gone.
        let _ = tcsetattr(io::stdin(), OptionalActions::Now, &self.0);
    }
}

/// Prints a prompt and reads one line without echoing it.
pub(crate) fn ask(question: &str) -> Result<String, Failure> {
    let failed = |error: &io::Error| Failure::local("use", Path::new("the terminal"), error);
    let mut hidden = tcgetattr(io::stdin()).map_err(|error| failed(&error.into()))?;
    let _guard = EchoGuard(hidden.clone());
    hidden.local_modes -= LocalModes::ECHO;
    tcsetattr(io::stdin(), OptionalActions::Now, &hidden).map_err(|error| failed(&error.into()))?;
    let mut error = io::stderr();
    let mut answer = String::new();
    let asked = write!(error, "{question}").and_then(|()| error.flush());
    asked.and_then(|()| io::stdin().lock().read_line(&mut answer)).map_err(|error| failed(&error))?;
    // The newline was not echoed either.
    drop(writeln!(error));
    Ok(answer.trim_end_matches(['\r', '\n']).to_owned())
}
