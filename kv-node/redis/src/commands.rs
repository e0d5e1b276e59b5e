//! The table of all Redis commands. It combines the data commands, which kv-values evaluates, with the connection and
//! server commands, which this crate handles itself.
//!
//! Invariants: a command that accesses no key works even while no shard has a leader.

mod info;
mod session;
mod tracking;
mod clients;
mod client_filter;
mod pubsub;
mod sentinel;
mod cluster;
mod bulk_delete;
mod functions;
mod settings;
mod slow_log;
mod users;
mod describe;
mod syntax;

use std::collections::BTreeMap;
use std::sync::LazyLock;

use bytes::Bytes;
use futures::future::BoxFuture;
use kv_resp::Reply;
use kv_values::args::Args;
use kv_values::spec::{Effect, Spec, Table};

pub(crate) use self::pubsub::{publication, publish};
pub(crate) use self::session::reset;
use crate::client::Port;
use crate::failure::{Failure, Result};
use crate::session::Session;

type Now = fn(&Session, Args<'_>) -> Result<Reply>;
type Later = for<'a> fn(&'a Session, Args<'a>) -> BoxFuture<'a, Result<Reply>>;

/// How a command is executed.
#[derive(Clone, Copy)]
pub(crate) enum Handler {
    /// Submitted to the node as a job.
    Job,
    /// Handled by the frontend without waiting for earlier commands.
    Quick(Now),
    /// Handled by the frontend once all earlier commands have completed.
    Now(Now),
    /// Handled asynchronously by the frontend once all earlier commands have completed.
    Later(Later),
    // The connection handles the remaining variants itself.
    Publish,
    Multi,
    Exec,
    Discard,
    Watch,
    Unwatch,
    Reset,
    Quit,
}

impl Handler {
    /// Returns whether the command runs immediately after MULTI instead of being queued.
    pub(crate) fn acts_in_transaction(self) -> bool {
        matches!(self, Self::Multi | Self::Exec | Self::Discard | Self::Watch | Self::Reset | Self::Quit)
    }
}

/// The permission level that a command requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Access {
    Anyone,
    User,
    Observer,
    Operator,
}

#[derive(Clone, Copy)]
pub(crate) struct Command {
    pub(crate) spec: Spec,
    /// The group that COMMAND DOCS reports.
    pub(crate) group: &'static str,
    pub(crate) run: Handler,
    /// The command's index in [`all`].
    pub(crate) number: usize,
    /// Whether kv-values implements the command, so that it can be part of a job.
    pub(crate) is_evaluated: bool,
    access: Access,
}

/// Declares a command table: `group:` followed by rows of `name arity access => handler, syntax, summary;`.
macro_rules! commands {
    ($group:literal: $($name:literal $arity:literal $access:ident => $run:expr, $syntax:literal, $summary:literal;)+) => {
        pub(super) const COMMANDS: &[$crate::commands::Command] = &[$($crate::commands::Command {
            spec: kv_values::spec::Spec {
                name: $name,
                arity: $arity,
                effect: kv_values::spec::Effect::None,
                flags: &[],
                keys: kv_values::spec::Keys::None,
                syntax: $syntax,
                summary: $summary,
            },
            group: $group,
            run: $run,
            number: 0,
            is_evaluated: false,
            access: $crate::commands::Access::$access,
        },)+];
    };
}
use commands;

/// Wraps an `async fn` as a command handler.
macro_rules! later {
    ($function:path) => {
        $crate::commands::Handler::Later(|session, args| Box::pin($function(session, args)))
    };
}
use later;

const OWN: &[&[Command]] = &[
    session::COMMANDS,
    clients::COMMANDS,
    tracking::COMMANDS,
    sentinel::COMMANDS,
    users::COMMANDS,
    pubsub::COMMANDS,
    bulk_delete::COMMANDS,
    info::COMMANDS,
    cluster::COMMANDS,
    settings::COMMANDS,
    slow_log::COMMANDS,
    describe::COMMANDS,
];

static ALL: LazyLock<Vec<Command>> = LazyLock::new(|| {
    let mut all: BTreeMap<_, _> = OWN.iter().copied().flatten().map(|own| (own.spec.name, *own)).collect();
    for (group, &spec) in kv_values::commands::specs() {
        let (run, group) = match spec.name {
            "ping" => (Handler::Quick(session::ping), "connection"),
            "echo" => (Handler::Quick(|_, mut args| Ok(args.take()?.clone().into())), "connection"),
            "time" => (Handler::Now(session::time), group),
            "publish" | "spublish" => (Handler::Publish, "pubsub"),
            "watch" => (Handler::Watch, "transactions"),
            _ => (Handler::Job, group),
        };
        all.insert(spec.name, Command { spec, group, run, number: 0, is_evaluated: true, access: Access::User });
    }
    all.into_values().enumerate().map(|(number, command)| Command { number, ..command }).collect()
});

static TABLE: LazyLock<Table<&Command>> =
    LazyLock::new(|| all().iter().map(|command| (command.spec, command)).collect());

/// Returns all commands, sorted by name.
pub(crate) fn all() -> &'static [Command] {
    &ALL
}

pub(crate) fn find(words: &[Bytes]) -> Result<&'static Command> {
    let found = TABLE.find(words).or_else(|fault| match words {
        [name] if name.eq_ignore_ascii_case(b"COMMAND") => TABLE.find(&[name.clone(), "INFO".into()]),
        [name, other, ..]
            if name.eq_ignore_ascii_case(b"ACL") && TABLE.find(&[name.clone(), other.clone()]).is_err() =>
        {
            Err(kv_values::errors::error(
                "ERR this ACL command is not supported: manage users and permissions with `kvctl user`",
            ))
        }
        [name, other, ..]
            if name.eq_ignore_ascii_case(b"MODULE")
                && ["LOAD", "LOADEX", "UNLOAD"].iter().any(|one| other.eq_ignore_ascii_case(one.as_bytes())) =>
        {
            Err(kv_values::errors::error("ERR modules are not supported: use Lua scripts or functions"))
        }
        _ => Err(fault),
    });
    Ok(found?.1)
}

/// Returns a special handler if a command that is normally a single job needs one, such as DEL with very many keys.
pub(crate) fn special_handler(session: &Session, command: &Command, words: &[Bytes]) -> Option<Later> {
    let is_cluster = session.client.port == Port::Cluster;
    match command.spec.name {
        "del" | "unlink" if words.len() > bulk_delete::KEYS_MAX + 1 => {
            Some(|session, args| Box::pin(bulk_delete::delete(session, args)))
        }
        "flushdb" => Some(|session, args| Box::pin(bulk_delete::flush(session, args))),
        "function|delete" if is_cluster => Some(|session, args| Box::pin(functions::delete(session, args))),
        // Cluster clients send these to every primary and combine the results, so each node must report only its own
        // slots.
        "keys" if is_cluster => Some(|session, args| Box::pin(cluster::keys(session, args))),
        "scan" if is_cluster => Some(|session, args| Box::pin(cluster::scan(session, args))),
        "dbsize" if is_cluster => Some(|session, args| Box::pin(cluster::count(session, args))),
        _ => None,
    }
}

impl Command {
    pub(crate) fn args<'a>(&self, words: &'a [Bytes]) -> Args<'a> {
        Args::new(self.spec.name, words.get(self.spec.name_words()..).unwrap_or_default())
    }

    /// Returns whether running the command twice may change data, or deliver a message, twice.
    #[inline]
    pub(crate) fn may_write(&self) -> bool {
        match self.run {
            Handler::Job => self.spec.effect.writes() || self.spec.effect == Effect::Script,
            Handler::Later(_) => self.spec.name == "flushall",
            Handler::Publish => true,
            Handler::Quick(_)
            | Handler::Now(_)
            | Handler::Multi
            | Handler::Exec
            | Handler::Discard
            | Handler::Watch
            | Handler::Unwatch
            | Handler::Reset
            | Handler::Quit => false,
        }
    }

    /// Returns whether the command may read or write keys, or publish.
    pub(crate) fn uses_data(&self) -> bool {
        matches!(self.run, Handler::Job | Handler::Exec | Handler::Watch) || self.may_write()
    }

    pub(crate) fn permit(&self, session: &Session) -> Result<()> {
        let may = match self.access {
            Access::Anyone => true,
            Access::User => session.identity().map(|_| true)?,
            Access::Observer => session.identity()?.may_observe,
            Access::Operator => session.identity()?.may_operate,
        };
        if may { Ok(()) } else { Err(denied(session, self.spec.name)) }
    }

    /// Runs the command. No other command of the connection may be in flight.
    pub(crate) async fn run(&self, session: &Session, words: &[Bytes]) -> Result<Reply> {
        match (self.run, special_handler(session, self, words)) {
            (Handler::Quick(run) | Handler::Now(run), _) => run(session, self.args(words)),
            (Handler::Later(run), _) | (_, Some(run)) => run(session, self.args(words)).await,
            // EXEC clears the watched keys anyway.
            (Handler::Unwatch, _) => Ok(Reply::OK),
            (_, None) => Ok(session.ask(session.client.settings().database, words.to_vec()).await?.reply),
        }
    }
}

fn denied(session: &Session, name: &str) -> Failure {
    let user = session.identity().unwrap_or_default().user;
    format!("NOPERM User {user} has no permissions to run the '{name}' command").into()
}

/// Implements the HELP subcommand of any container command.
fn help(_: &Session, args: Args<'_>) -> Result<Reply> {
    let container = args.name().trim_end_matches("help");
    let lines = all().iter().filter_map(|Command { spec, .. }| {
        let usage = format!("{} {}", spec.name.strip_prefix(container)?.to_uppercase(), spec.syntax);
        Some([usage.trim_end().to_owned(), format!("    {}", spec.summary)])
    });
    let head = format!("{} takes these subcommands:", container.trim_end_matches('|').to_uppercase());
    Ok(Reply::array(std::iter::once(head).chain(lines.flatten()).map(|line| Reply::Status(line.into()))))
}
