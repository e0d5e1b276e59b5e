//! Prints command failures and command-line errors to standard error, as text or JSON.

use std::io::Write as _;

use crate::io::exit::{Exit, Failure};
use crate::io::output::{ColorMode, Format, Output};

/// Prints a failure to standard error and returns its exit code.
pub(crate) fn report(failure: &Failure, output: &Output) -> Exit {
    if failure.is_closed_pipe() {
        return failure.exit;
    }
    let text = if output.is_json() { failure.json().to_string() } else { failure.render(output.error_style) };
    // The terminal has echoed ^C, so start a new line.
    let below = if failure.exit == Exit::Interrupted && output.error_style.width.is_some() { "\n" } else { "" };
    // A failure to write to standard error cannot be reported.
    drop(writeln!(std::io::stderr().lock(), "{below}{text}"));
    failure.exit
}

/// Prints a clap error and returns its exit code: success for help and version, a usage error otherwise.
pub(crate) fn refuse(error: &clap::Error, json: bool) -> Exit {
    if !error.use_stderr() {
        drop(error.print());
        return Exit::Ok;
    }
    if json {
        return report(&usage(error), &Output::detect(Format::Json, ColorMode::Never));
    }
    let style = Output::detect(Format::Table, ColorMode::Auto).error_style;
    let text = error.render();
    let text = if style.colour { text.ansi().to_string() } else { text.to_string() };
    drop(write!(std::io::stderr().lock(), "{}", sanitize(&text)));
    Exit::Usage
}

/// Rewrites an error of clap: the message of the number parser in plain words, and URLs without their passwords.
fn sanitize(text: &str) -> String {
    let text = text.replace("invalid digit found in string", "it is not a whole number");
    text.split_inclusive('\n').map(without_password).collect()
}

/// Shortens a quoted URL to its scheme if the URL may hold a password.
fn without_password(line: &str) -> String {
    let parts = line.split_once("://").and_then(|(before, rest)| Some((before, rest.rsplit_once('\'')?)));
    match parts {
        Some((before, (url, after))) if url.contains('@') || url.contains("password=") => {
            format!("{before}://...'{after}")
        }
        Some(_) | None => line.to_owned(),
    }
}

/// Converts a clap error to a one-line usage failure.
pub(crate) fn usage(error: &clap::Error) -> Failure {
    let text = sanitize(&error.to_string());
    let words = text.split("\n\nUsage:").next().unwrap_or_default().split_whitespace().collect::<Vec<_>>();
    Failure::usage(words.join(" ").trim_start_matches("error: "))
}
