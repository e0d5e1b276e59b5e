//! From the arguments to the exit code: parses, runs one command or the interactive mode, reports a failure.
//!
//! Invariants: a failure is printed exactly once, as JSON where the result would have been JSON.
//!
//! Not here: the commands (the module of each noun).

use std::ffi::OsString;
use std::io::{IsTerminal as _, Write as _};

use clap::CommandFactory as _;
use tokio::runtime::{Builder, Runtime};

use crate::cli::args::{Cli, Command};
use crate::cli::shell;
use crate::cli::suggestions::translated;
use crate::commands::backup::BackupCommand;
use crate::commands::data::consumer::ConsumerCommand;
use crate::commands::data::job::supervisor;
use crate::commands::transfer::replicate::ReplicateCommand;
use crate::context::Context;
use crate::context::signals::Session;
use crate::io::exit::{Exit, Failure};
use crate::io::output::{Format, Output, When};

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
    // What still looks up a name, say, must not hold up whoever pressed Ctrl-C.
    runtime.shutdown_background();
    exit
}

fn run(runtime: &Runtime, cli: Cli) -> Exit {
    let output = Output::detect(cli.global.format(), cli.global.color);
    let (reads, shows) = (std::io::stdin().is_terminal(), std::io::stdout().is_terminal());
    let session = match cli.command {
        Some(Command::Shell) | None if reads => Session::Conversation,
        Some(Command::Shell) | None => Session::Script,
        Some(_) => Session::None,
    };
    let context = if matches!(cli.command, Some(Command::ClusterSecret(_))) {
        Context::offline(cli.global, session)
    } else {
        Context::new(cli.global, session)
    };
    let done = context.and_then(|context| match cli.command {
        None if !(reads && shows) => Err(Failure::usage("no command given").advise("kvctl --help lists the commands")),
        None | Some(Command::Shell) => Ok(shell::run(runtime, context)),
        Some(command) => runtime.block_on(async {
            let done = context.run(&command).await;
            if !done.as_ref().is_err_and(|failure| failure.exit.is_cut_short()) {
                context.client.close().await;
            }
            done
        }),
    });
    done.unwrap_or_else(|failure| report(&failure, &output))
}

impl Context {
    /// Runs one command, until it is done or somebody ends it.
    pub(crate) async fn run(&self, command: &Command) -> Result<Exit, Failure> {
        if self.output.format == Format::Value && !matches!(command, Command::Get(_)) {
            return Err(Failure::usage("-o value is for get; the others know table and json"));
        }
        let work = self.traced(Box::pin(self.command(command)));
        // These end by themselves: a bench tidies up, a watch says where it was, locks and parts of consumers are given back.
        let is_tidy = matches!(
            command,
            Command::Bench(_)
                | Command::Watch(_)
                | Command::Lease(_)
                | Command::Backup(BackupCommand::Archive(_))
                | Command::Mirror(_)
                | Command::Replicate(ReplicateCommand::Run(_))
                | Command::Consumer(ConsumerCommand::Read(_))
                | Command::Lock(_)
                | Command::Elect(_)
        );
        let done = if is_tidy { work.await } else { self.unless_stopped(work).await };
        done.map_err(|failure| failure.near(&self.global.endpoints))
    }

    async fn command(&self, command: &Command) -> Result<Exit, Failure> {
        match command {
            Command::Put(args) => self.put(args).await,
            Command::Get(args) => self.get(args).await,
            Command::Del(args) => self.del(args).await,
            Command::Cas(args) => self.cas(args).await,
            Command::Ttl(args) => self.ttl(args).await,
            Command::Expire(args) => self.expire(args).await,
            Command::Persist(args) => self.persist(args).await,
            Command::Scan(args) => self.scan(args).await,
            Command::Redis(args) => self.redis(args).await,
            Command::Watch(args) => self.watch(args).await,
            Command::Consumer(command) => self.consumer(command).await,
            Command::Lock(args) => self.lock(args).await,
            Command::Elect(args) => self.elect(args).await,
            Command::Lease(command) => self.lease(command).await,
            Command::Batch(args) => self.batch(args).await,
            Command::Export(args) => self.export(args).await,
            Command::Import(args) => self.import(args).await,
            Command::Txn(args) => self.txn(args).await,
            Command::Backup(command) => self.backup(command).await,
            Command::Mirror(args) => self.mirror(args).await,
            Command::Replicate(command) => self.replicate(command).await,
            Command::Keyspace(command) => self.keyspace(command).await,
            Command::Node(command) => self.node(command).await,
            Command::Shard(command) => self.shard(command).await,
            Command::Balance(command) => self.balance(*command).await,
            Command::Action(command) => self.action(command).await,
            Command::Login(args) => self.login(args).await,
            Command::Logout => self.logout(),
            Command::Whoami => self.whoami().await,
            Command::User(command) => self.user(command).await,
            Command::Role(command) => self.role(command).await,
            Command::Key(command) => self.program_key(command).await,
            Command::Security(command) => self.security(command).await,
            Command::Tenant(command) => self.tenant(command).await,
            Command::Audit(command) => self.audit(command).await,
            Command::ClusterSecret(args) => self.cluster_secret(args),
            Command::Upgrade(command) => self.upgrade(command).await,
            Command::Status(args) => self.status(args).await,
            Command::Health => self.health().await,
            Command::Doctor(args) => self.doctor(args).await,
            Command::Slow(args) => self.slow(args).await,
            Command::Explain(args) => self.explain(args).await,
            Command::Settings(args) => self.settings(args).await,
            Command::Bench(args) => self.bench(args).await,
            Command::Completions { shell } => {
                let mut script = Vec::new();
                clap_complete::generate(*shell, &mut Cli::command(), "kvctl", &mut script);
                self.output.raw(&script)?;
                Ok(Exit::Ok)
            }
            Command::Shell => Err(Failure::usage("this is the interactive mode already")),
        }
    }
}

/// Prints a failure for whoever reads it; its exit code.
pub(crate) fn report(failure: &Failure, output: &Output) -> Exit {
    if failure.is_closed_pipe() {
        return failure.exit;
    }
    let text = if output.is_json() { failure.json().to_string() } else { failure.render(output.error_look) };
    // A terminal has written ^C where the cursor was.
    let below = if failure.exit == Exit::Interrupted && output.error_look.width.is_some() { "\n" } else { "" };
    // Nothing is left to tell if standard error is gone.
    drop(writeln!(std::io::stderr().lock(), "{below}{text}"));
    failure.exit
}

/// What clap says about a command line: help and version are answers, the rest is the caller's fault.
pub(crate) fn refuse(error: &clap::Error, json: bool) -> Exit {
    if !error.use_stderr() {
        drop(error.print());
        return Exit::Ok;
    }
    if json {
        return report(&usage(error), &Output::detect(Format::Json, When::Never));
    }
    let look = Output::detect(Format::Table, When::Auto).error_look;
    let text = error.render();
    let text = if look.colour { text.ansi().to_string() } else { text.to_string() };
    drop(write!(std::io::stderr().lock(), "{}", in_words(&text)));
    Exit::Usage
}

/// Rewrites an error of clap: the message of the number parser in plain words, and URLs without their passwords.
fn in_words(text: &str) -> String {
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

/// What clap says is wrong, in one line.
pub(crate) fn usage(error: &clap::Error) -> Failure {
    let text = in_words(&error.to_string());
    let words = text.split("\n\nUsage:").next().unwrap_or_default().split_whitespace().collect::<Vec<_>>();
    Failure::usage(words.join(" ").trim_start_matches("error: "))
}

/// Whether the command line that could not be parsed asks for JSON.
fn wants_json(words: &[OsString]) -> bool {
    let words: Vec<_> = words.iter().map(|word| word.to_string_lossy().to_ascii_lowercase()).collect();
    let pairs = words.iter().zip(words.iter().skip(1));
    words.iter().any(|word| matches!(word.as_str(), "-ojson" | "-o=json" | "--output=json"))
        || pairs.into_iter().any(|(option, value)| matches!(option.as_str(), "-o" | "--output") && value == "json")
}
