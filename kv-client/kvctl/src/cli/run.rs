//! kvctl's entry point: parses the arguments, runs one command or the shell, and returns the exit code.
//!
//! Invariants: a failure is printed exactly once, as JSON if the result would have been JSON.
//!
//! Not here: selecting a command's implementation (`dispatch`), printing errors (`report`).

use std::ffi::OsString;
use std::io::IsTerminal as _;

use tokio::runtime::{Builder, Runtime};

use crate::cli::args::{Cli, Command};
use crate::cli::prompt;
use crate::cli::report::{refuse, report};
use crate::cli::shell::Shell;
use crate::cli::suggestions::translated;
use crate::commands::data::job::supervisor;
use crate::context::Context;
use crate::context::signals::{Session, outlive_ctrl_c};
use crate::io::duration;
use crate::io::exit::{Exit, Failure};
use crate::io::output::Output;

/// Runs the process's command line.
pub(crate) fn main() -> Exit {
    let words: Vec<OsString> = std::env::args_os().collect();
    if let [_, first, arguments @ ..] = words.as_slice()
        && first == supervisor::ARGUMENT
    {
        return supervisor::main(arguments);
    }
    let cli = match Cli::read(&words) {
        Ok(cli) => cli,
        Err(error) => return refuse(&translated(error), wants_json(&words)),
    };
    let runtime = match Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            let failure = Failure::local("start", std::path::Path::new("the async runtime"), &error);
            return report(&failure, &Output::detect(cli.global.format(), cli.global.color));
        }
    };
    let exit = run(&runtime, cli);
    // A blocking task, such as a DNS lookup, must not delay the exit after Ctrl-C.
    runtime.shutdown_background();
    exit
}

fn run(runtime: &Runtime, cli: Cli) -> Exit {
    let output = Output::detect(cli.global.format(), cli.global.color);
    duration::print_warnings(&output);
    let stdin_is_terminal = std::io::stdin().is_terminal();
    let stdout_is_terminal = std::io::stdout().is_terminal();
    let session = match cli.command {
        Some(Command::Shell) | None if stdin_is_terminal => Session::Interactive,
        Some(Command::Shell) | None => Session::Script,
        Some(_) => Session::None,
    };
    let context =
        if matches!(cli.command, Some(Command::ClusterSecret(_) | Command::Completions { .. } | Command::Man { .. })) {
            Context::offline(cli.global, session)
        } else {
            Context::new(cli.global, session)
        };
    let done = context.and_then(|context| match cli.command {
        None if !(stdin_is_terminal && stdout_is_terminal) => {
            Err(Failure::usage("no command given").advise("kvctl --help lists the commands"))
        }
        None | Some(Command::Shell) => Ok(run_shell(runtime, context)),
        Some(command) => runtime.block_on(async {
            let done = context.run(&command).await;
            if !done.as_ref().is_err_and(|failure| failure.exit.is_signal()) {
                context.client.close().await;
            }
            done
        }),
    });
    done.unwrap_or_else(|failure| report(&failure, &output))
}

/// Runs the script on standard input, or the interactive shell.
fn run_shell(runtime: &Runtime, context: Context) -> Exit {
    let session = context.session;
    let mut shell = Shell::new(runtime, context);
    if session == Session::Script {
        return shell.run_script();
    }
    let entered = runtime.enter();
    outlive_ctrl_c();
    drop(entered);
    prompt::run(&mut shell)
}

/// Returns whether the command line that could not be parsed asks for JSON.
fn wants_json(words: &[OsString]) -> bool {
    let words: Vec<_> = words.iter().map(|word| word.to_string_lossy().to_ascii_lowercase()).collect();
    let pairs = words.iter().zip(words.iter().skip(1));
    words.iter().any(|word| matches!(word.as_str(), "-ojson" | "-o=json" | "--output=json"))
        || pairs.into_iter().any(|(option, value)| matches!(option.as_str(), "-o" | "--output") && value == "json")
}
