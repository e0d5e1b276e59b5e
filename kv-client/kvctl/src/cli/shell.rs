//! Runs a sequence of commands over one connection, one per line, from the interactive prompt or a script on standard
//! input.
//!
//! Invariants:
//! - each line is parsed like a command line, and inherits the options that the shell was started with;
//! - a script continues after a failed command, and then exits with a non-zero code;
//! - a failed `use` ends a script, so that no command runs in the wrong keyspace.
//!
//! Not here: line editing (`prompt`), running a parsed command (`dispatch`).

use std::ops::ControlFlow::{self, Break, Continue};
use std::path::Path;
use std::time::Duration;

use clap::FromArgMatches as _;
use tokio::runtime::Runtime;

use crate::cli::args::{Cli, Command};
use crate::cli::report::{refuse, report, usage};
use crate::cli::suggestions::translated;
use crate::context::Context;
use crate::context::options::GlobalOptions;
use crate::context::signals::Session;
use crate::io::duration;
use crate::io::exit::{Exit, Failure};
use crate::io::lines::Lines;
use crate::io::local::{self, HISTORY};
use crate::io::output::Output;
use crate::io::words;

/// Timeout for fetching the keyspace names.
const LIST_KEYSPACES_TIMEOUT: Duration = Duration::from_secs(1);

/// The state shared by all lines of a session.
pub(crate) struct Shell<'a> {
    runtime: &'a Runtime,
    /// Connections and options.
    pub(crate) context: Context,
    /// The most recently fetched keyspace names.
    pub(crate) keyspaces: Vec<String>,
}

/// A parsed input line.
enum Line {
    Nothing,
    Leave,
    Help,
    Use(String),
    Run(Box<Cli>),
}

impl<'a> Shell<'a> {
    pub(crate) fn new(runtime: &'a Runtime, context: Context) -> Self {
        Self { runtime, context, keyspaces: Vec::new() }
    }

    /// Runs the lines on standard input and returns their combined exit code.
    pub(crate) fn run_script(&mut self) -> Exit {
        let mut lines = match self.runtime.block_on(Lines::open(Path::new("-"))) {
            Ok(lines) => lines,
            Err(failure) => return report(&failure, &self.context.output),
        };
        let mut exit = Exit::Ok;
        loop {
            let line = match self.runtime.block_on(self.context.unless_stopped(lines.next())) {
                Ok(Some(line)) => line,
                Ok(None) => return exit,
                Err(failure) => return exit.then(report(&failure, &self.context.output)),
            };
            match self.run_line(&line, Some(&lines.location())) {
                Continue(next) => exit = exit.then(next),
                Break(last) => return exit.then(last),
            }
        }
    }

    /// Runs a line and reports any failure, prefixed with its location in a script. Returns `Break` if the session must
    /// end.
    pub(crate) fn run_line(&mut self, line: &str, location: Option<&str>) -> ControlFlow<Exit, Exit> {
        let report_failure = |failure: Failure, output: &Output| {
            report(&location.map_or_else(|| failure.clone(), |location| failure.clone().at(location)), output)
        };
        let output = self.context.output;
        let parsed = read(line, &self.context.global);
        duration::print_warnings(&output);
        match parsed {
            Ok(Line::Nothing) => Continue(Exit::Ok),
            Ok(Line::Leave) => Break(Exit::Ok),
            Ok(Line::Help) => {
                drop(Cli::typed().print_help());
                output.note("Shell commands: use KEYSPACE, exit.");
                if self.context.session == Session::Interactive {
                    output.note(&about_history(local::history_file().as_deref()));
                }
                Continue(Exit::Ok)
            }
            Ok(Line::Use(keyspace)) => match self.choose(keyspace) {
                Ok(()) => Continue(Exit::Ok),
                // The lines that follow are meant for that keyspace.
                Err(failure) if location.is_some() => Break(report_failure(failure, &output)),
                Err(failure) => Continue(report_failure(failure, &output)),
            },
            Ok(Line::Run(cli)) => match self.run_command(*cli) {
                // Ctrl-C ends a script, but not an interactive session; other signals end both.
                Ok(exit) if exit.is_signal() && (location.is_some() || exit != Exit::Interrupted) => Break(exit),
                Ok(exit) => Continue(exit),
                Err((failure, output)) => {
                    let is_over = failure.exit.is_signal() || failure.is_closed_pipe();
                    let exit = report_failure(failure, &output);
                    if is_over && location.is_some() { Break(exit) } else { Continue(exit) }
                }
            },
            Err(ParseError::Words(why)) => Continue(report_failure(Failure::usage(why), &output)),
            Err(ParseError::Arguments(error)) if location.is_some() && error.use_stderr() => {
                Continue(report_failure(usage(&error), &output))
            }
            Err(ParseError::Arguments(error)) => Continue(refuse(&error, false)),
        }
    }

    fn run_command(&mut self, cli: Cli) -> Result<Exit, (Failure, Output)> {
        let Some(command) = cli.command else { return Ok(Exit::Ok) };
        let context = self.context.with(cli.global).map_err(|failure| (failure, self.context.output))?;
        let done = self.runtime.block_on(context.run(&command)).map_err(|failure| (failure, context.output));
        if matches!(command, Command::Keyspace(_)) && self.context.session == Session::Interactive {
            self.refresh_keyspaces();
        }
        done
    }

    fn choose(&mut self, keyspace: String) -> Result<(), Failure> {
        self.refresh_keyspaces();
        known(&keyspace, &self.keyspaces)?;
        self.context.global.keyspace = keyspace;
        self.context.global.names_keyspace = true;
        Ok(())
    }

    /// Fetches the keyspace names. Keeps the previous names if the cluster does not respond.
    pub(crate) fn refresh_keyspaces(&mut self) {
        let context = &self.context;
        let asked = context
            .unless_stopped(async { Ok(tokio::time::timeout(LIST_KEYSPACES_TIMEOUT, context.keyspaces()).await) });
        if let Ok(Ok(Ok(keyspaces))) = self.runtime.block_on(asked) {
            self.keyspaces = keyspaces.into_iter().filter_map(|listing| Some(listing.keyspace?.name)).collect();
        }
    }
}

/// Describes where the history is saved and how to disable it.
fn about_history(file: Option<&Path>) -> String {
    match file {
        Some(file) => format!(
            "Commands and their values are saved in {}, unless they begin with a space; {HISTORY}=off \
             disables this.",
            file.display()
        ),
        None => "History is kept only for this session.".to_owned(),
    }
}

enum ParseError {
    Words(String),
    Arguments(clap::Error),
}

/// Parses a line. Options that it omits are inherited from the session.
fn read(line: &str, session: &GlobalOptions) -> Result<Line, ParseError> {
    if line.trim_start().starts_with('#') {
        return Ok(Line::Nothing);
    }
    let mut words = words::split(line).map_err(ParseError::Words)?;
    if words.first().is_some_and(|word| word == "kvctl") {
        words.remove(0);
    }
    match words.iter().map(String::as_str).collect::<Vec<_>>().as_slice() {
        [] => return Ok(Line::Nothing),
        ["exit" | "quit"] => return Ok(Line::Leave),
        ["help" | "?"] => return Ok(Line::Help),
        ["help", rest @ ..] => {
            words = rest.iter().map(ToString::to_string).chain(["--help".to_owned()]).collect();
        }
        ["use", keyspace] => return Ok(Line::Use((*keyspace).to_owned())),
        ["use", ..] => return Err(ParseError::Words("use takes the name of a keyspace".to_owned())),
        _ => {}
    }
    let matches = Cli::typed()
        .no_binary_name(true)
        .subcommand_required(true)
        .try_get_matches_from(words)
        .map_err(|error| ParseError::Arguments(translated(error)))?;
    let mut cli = Cli::from_arg_matches(&matches).map_err(ParseError::Arguments)?;
    cli.global.inherit(session, &matches);
    Ok(Line::Run(Box::new(cli)))
}

/// Checks that the keyspace exists. Accepts any name if the list could not be fetched.
fn known(keyspace: &str, keyspaces: &[String]) -> Result<(), Failure> {
    if keyspaces.is_empty() || keyspaces.iter().any(|known| known == keyspace) {
        return Ok(());
    }
    let shown = crate::io::values::show(keyspace.as_bytes());
    let names: Vec<_> = keyspaces.iter().map(|name| crate::io::values::show(name.as_bytes())).collect();
    let failure = Failure::no("KEYSPACE_NOT_FOUND", format!("there is no keyspace {shown}"));
    Err(failure.advise(format!("existing keyspaces: {}", kv_view::human::list(&names))))
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;

    fn session() -> GlobalOptions {
        Cli::try_parse_from(["kvctl", "-k", "users", "-o", "json"]).unwrap().global
    }

    fn parsed(line: &str) -> Cli {
        match read(line, &session()) {
            Ok(Line::Run(cli)) => *cli,
            Ok(_) | Err(_) => panic!("{line} is a command"),
        }
    }

    #[test]
    fn a_line_is_a_command_line_with_the_options_of_the_session() {
        let cli = parsed("get 'a b'");
        assert!(matches!(cli.command, Some(Command::Get(_))));
        assert_eq!((cli.global.keyspace.as_str(), cli.global.format()), ("users", crate::io::output::Format::Json));
        assert_eq!(parsed("kvctl get a -k other").global.keyspace, "other");
        assert_eq!(parsed("get a -o table").global.format(), crate::io::output::Format::Table);
    }

    #[test]
    fn a_missing_keyspace_cannot_be_selected() {
        let keyspaces = ["default".to_owned(), "users".to_owned()];
        assert_eq!(known("users", &keyspaces), Ok(()));
        let failure = known("nothing", &keyspaces).unwrap_err();
        assert_eq!((failure.exit, failure.to_string().as_str()), (Exit::No, "there is no keyspace nothing"));
        assert_eq!(known("anything", &[]), Ok(()), "the cluster does not answer");
    }

    #[test]
    fn shell_builtins_are_recognised() {
        assert!(matches!(read("", &session()), Ok(Line::Nothing)));
        assert!(matches!(read("exit", &session()), Ok(Line::Leave)));
        assert!(matches!(read("use orders", &session()), Ok(Line::Use(name)) if name == "orders"));
        assert!(matches!(read("use", &session()), Err(ParseError::Words(_))));
        assert!(matches!(read("get 'a", &session()), Err(ParseError::Words(_))));
        assert!(matches!(read("frobnicate", &session()), Err(ParseError::Arguments(_))));
    }
}
