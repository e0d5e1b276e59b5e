//! Many commands over one connection, a line each: typed by a person or read from a file or another program.
//!
//! Invariants:
//! - every line is parsed as a command line is; options given at the start hold for every line;
//! - a list of commands is run to its end, and its exit code is not 0 if one of them was not done;
//! - nothing runs in another keyspace than the lines before it chose.
//!
//! Not here: the prompt (prompt), the commands (run).

use std::ops::ControlFlow::{self, Break, Continue};
use std::path::Path;
use std::time::Duration;

use clap::FromArgMatches as _;
use tokio::runtime::Runtime;

use crate::cli::args::{Cli, Command};
use crate::cli::prompt::converse;
use crate::cli::run::{refuse, report, usage};
use crate::cli::suggestions::translated;
use crate::context::Context;
use crate::context::options::Global;
use crate::context::signals::{Session, outlive_ctrl_c};
use crate::io::exit::{Exit, Failure};
use crate::io::lines::Lines;
use crate::io::local::{self, HISTORY};
use crate::io::output::Output;
use crate::io::words;

/// How long the names of the keyspaces are waited for.
const PATIENCE: Duration = Duration::from_secs(1);

/// What the lines have in common.
pub(crate) struct Shell<'a> {
    runtime: &'a Runtime,
    /// Connections and options.
    pub(crate) context: Context,
    /// As the cluster last listed them.
    pub(crate) keyspaces: Vec<String>,
}

/// What a line asks for.
enum Line {
    Nothing,
    Leave,
    Help,
    Use(String),
    Run(Box<Cli>),
}

/// Reads and runs lines until the end.
pub(crate) fn run(runtime: &Runtime, context: Context) -> Exit {
    let session = context.session;
    let mut shell = Shell { runtime, context, keyspaces: Vec::new() };
    if session == Session::Script {
        return shell.run_script();
    }
    let entered = runtime.enter();
    outlive_ctrl_c();
    drop(entered);
    converse(&mut shell)
}

impl Shell<'_> {
    fn run_script(&mut self) -> Exit {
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
            match self.run_line(&line, Some(&lines.place())) {
                Continue(next) => exit = exit.then(next),
                Break(last) => return exit.then(last),
            }
        }
    }

    /// Runs a line and reports what went wrong, at its place in a list; breaks where no other line may follow.
    pub(crate) fn run_line(&mut self, line: &str, place: Option<&str>) -> ControlFlow<Exit, Exit> {
        let tell = |failure: Failure, output: &Output| {
            report(&place.map_or_else(|| failure.clone(), |place| failure.clone().at(place)), output)
        };
        let output = self.context.output;
        match read(line, &self.context.global) {
            Ok(Line::Nothing) => Continue(Exit::Ok),
            Ok(Line::Leave) => Break(Exit::Ok),
            Ok(Line::Help) => {
                drop(Cli::typed().print_help());
                output.note("Here also: use KEYSPACE, exit.");
                if self.context.session == Session::Conversation {
                    output.note(&about_history(local::history_file().as_deref()));
                }
                Continue(Exit::Ok)
            }
            Ok(Line::Use(keyspace)) => match self.choose(keyspace) {
                Ok(()) => Continue(Exit::Ok),
                // The lines that follow are meant for that keyspace.
                Err(failure) if place.is_some() => Break(tell(failure, &output)),
                Err(failure) => Continue(tell(failure, &output)),
            },
            Ok(Line::Run(cli)) => match self.run_command(*cli) {
                // Ctrl-C ends a list of commands, but not an interactive session; other signals end both.
                Ok(exit) if exit.is_cut_short() && (place.is_some() || exit != Exit::Interrupted) => Break(exit),
                Ok(exit) => Continue(exit),
                Err((failure, output)) => {
                    let is_over = failure.exit.is_cut_short() || failure.is_closed_pipe();
                    let exit = tell(failure, &output);
                    if is_over && place.is_some() { Break(exit) } else { Continue(exit) }
                }
            },
            Err(Refusal::Words(why)) => Continue(tell(Failure::usage(why), &output)),
            Err(Refusal::Arguments(error)) if place.is_some() && error.use_stderr() => {
                Continue(tell(usage(&error), &output))
            }
            Err(Refusal::Arguments(error)) => Continue(refuse(&error, false)),
        }
    }

    fn run_command(&mut self, cli: Cli) -> Result<Exit, (Failure, Output)> {
        let Some(command) = cli.command else { return Ok(Exit::Ok) };
        let context = self.context.with(cli.global).map_err(|failure| (failure, self.context.output))?;
        let done = self.runtime.block_on(context.run(&command)).map_err(|failure| (failure, context.output));
        if matches!(command, Command::Keyspace(_)) && self.context.session == Session::Conversation {
            self.learn_keyspaces();
        }
        done
    }

    fn choose(&mut self, keyspace: String) -> Result<(), Failure> {
        self.learn_keyspaces();
        known(&keyspace, &self.keyspaces)?;
        self.context.global.keyspace = keyspace;
        self.context.global.names_keyspace = true;
        Ok(())
    }

    /// Without an answer the old names stay.
    pub(crate) fn learn_keyspaces(&mut self) {
        let context = &self.context;
        let asked = context.unless_stopped(async { Ok(tokio::time::timeout(PATIENCE, context.keyspaces()).await) });
        if let Ok(Ok(Ok(keyspaces))) = self.runtime.block_on(asked) {
            self.keyspaces = keyspaces.into_iter().filter_map(|listing| Some(listing.keyspace?.name)).collect();
        }
    }
}

/// What is kept of a conversation, and how to keep nothing.
fn about_history(file: Option<&Path>) -> String {
    match file {
        Some(file) => format!(
            "Lines are kept with their values in {}, but for those that begin with a blank; {HISTORY}=off keeps none.",
            file.display()
        ),
        None => "Lines are kept only as long as this lasts.".to_owned(),
    }
}

enum Refusal {
    Words(String),
    Arguments(clap::Error),
}

/// A line as a command line, with the session's options where it names none.
fn read(line: &str, session: &Global) -> Result<Line, Refusal> {
    if line.trim_start().starts_with('#') {
        return Ok(Line::Nothing);
    }
    let mut words = words::split(line).map_err(Refusal::Words)?;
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
        ["use", ..] => return Err(Refusal::Words("use takes the name of a keyspace".to_owned())),
        _ => {}
    }
    let matches = Cli::typed()
        .no_binary_name(true)
        .subcommand_required(true)
        .try_get_matches_from(words)
        .map_err(|error| Refusal::Arguments(translated(error)))?;
    let mut cli = Cli::from_arg_matches(&matches).map_err(Refusal::Arguments)?;
    cli.global.inherit(session, &matches);
    Ok(Line::Run(Box::new(cli)))
}

/// Refuses a keyspace that the cluster does not list; while it does not answer any name will do.
fn known(keyspace: &str, keyspaces: &[String]) -> Result<(), Failure> {
    if keyspaces.is_empty() || keyspaces.iter().any(|known| known == keyspace) {
        return Ok(());
    }
    let shown = crate::io::values::show(keyspace.as_bytes());
    let names: Vec<_> = keyspaces.iter().map(|name| crate::io::values::show(name.as_bytes())).collect();
    let failure = Failure::no("KEYSPACE_NOT_FOUND", format!("there is no keyspace {shown}"));
    Err(failure.advise(format!("there are {}", kv_view::human::list(&names))))
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;

    fn session() -> Global {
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
    fn a_keyspace_that_is_not_there_is_not_used() {
        let keyspaces = ["default".to_owned(), "users".to_owned()];
        assert_eq!(known("users", &keyspaces), Ok(()));
        let failure = known("nothing", &keyspaces).unwrap_err();
        assert_eq!((failure.exit, failure.to_string().as_str()), (Exit::No, "there is no keyspace nothing"));
        assert_eq!(known("anything", &[]), Ok(()), "the cluster does not answer");
    }

    #[test]
    fn words_of_the_shell_are_understood() {
        assert!(matches!(read("", &session()), Ok(Line::Nothing)));
        assert!(matches!(read("exit", &session()), Ok(Line::Leave)));
        assert!(matches!(read("use orders", &session()), Ok(Line::Use(name)) if name == "orders"));
        assert!(matches!(read("use", &session()), Err(Refusal::Words(_))));
        assert!(matches!(read("get 'a", &session()), Err(Refusal::Words(_))));
        assert!(matches!(read("frobnicate", &session()), Err(Refusal::Arguments(_))));
    }
}
