//! `import redis://...` and `import FILE --typed`: keys of Redis into the databases, with their types.
//!
//! A server is read as its replicas do: a snapshot, then every change since. The cut-over pauses its writes, waits for the last change and
//! compares the counts of keys.
//!
//! Invariants:
//! - what is not brought is named, and the exit code is not 0 then;
//! - a source is left paused only after a cut-over that says so, or if this was stopped, which says so too.
//!
//! Not here: dumps whose values become JSON (`crate::commands::transfer::import`).

// Modules: in the order a key meets them, then the account of it all.
mod cut_over;
mod follow;
mod replica;
mod snapshot;
mod changes;
mod equivalents;
mod rebuild;
mod held;
mod writer;
mod parts;
mod report;

use std::cell::Cell;
use std::collections::BTreeSet;
use std::io::IsTerminal as _;
use std::path::Path;
use std::time::Duration;

use kv_proto::redis_rows::database;
use rustix::termios::{QueueSelector, tcflush};
use tokio::signal::unix::{Signal, SignalKind, signal};

use self::cut_over::Terms;
use self::follow::Follower;
use self::held::Held;
use self::replica::{Replica, Spool};
use self::report::Report;
use self::writer::{Existing, Writer};
use super::address::Address;
use super::server::{Info, Server};
use crate::context::Context;
use crate::io::exit::{Exit, Failure};
use crate::io::input::Input;
use crate::io::lifetime;
use crate::io::progress::Progress;

/// Options of `import` for the databases of Redis.
#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Into the databases of Redis")]
pub(crate) struct TypedArgs {
    /// Bring a dump of Redis into the databases, with its types, and not into a keyspace
    #[arg(long)]
    typed: bool,
    /// Empty each database that gets keys; without it one that is not empty is refused
    #[arg(long)]
    overwrite: bool,
    /// Leave the keys that a database has, but for those of the same name
    #[arg(long, conflicts_with_all = ["overwrite", "live"])]
    add: bool,
    /// After the snapshot go on with the server's changes; Enter, a line on standard input or SIGUSR1 begins the cut-over
    #[arg(long, group = "live")]
    follow: bool,
    /// The same, and cut over once it has caught up: pause the server's writes, bring the last ones, compare
    #[arg(long, group = "live")]
    cut_over: bool,
    /// How long the server's writes stay paused after the cut-over [default: 10m]
    #[arg(long, value_name = "DURATION", requires = "live", value_parser = lifetime::parse_lease)]
    pause: Option<Duration>,
    /// Cut over even if something could not be brought
    #[arg(long, requires = "live")]
    incomplete: bool,
}

impl TypedArgs {
    /// Whether a file is to go into the databases; refuses what is for a server only.
    pub(crate) fn is_for_file(&self) -> Result<bool, Failure> {
        if self.is_live() {
            return Err(Failure::usage("--follow and --cut-over need a server, redis://HOST:PORT"));
        }
        if (self.overwrite || self.add) && !self.typed {
            return Err(Failure::usage("--overwrite and --add are for a server of Redis, or a dump with --typed"));
        }
        Ok(self.typed)
    }

    fn existing(&self) -> Existing {
        match (self.overwrite, self.add) {
            (true, _) => Existing::Deleted,
            (false, true) => Existing::Kept,
            (false, false) => Existing::Refused,
        }
    }

    /// What to do about an import that ended early.
    fn begin_again(&self) -> &'static str {
        if self.add {
            "the databases here hold a part of the keys: run it again"
        } else if self.is_live() {
            "the databases here are not up to date, and their keys do not expire: begin again with --overwrite"
        } else {
            "the databases here hold a part of the keys: begin again with --overwrite"
        }
    }

    fn is_live(&self) -> bool {
        self.follow || self.cut_over
    }
}

impl Context {
    /// `import FILE --typed`.
    pub(crate) async fn import_typed(&self, file: &Path, only: Option<u64>, args: &TypedArgs) -> Result<Exit, Failure> {
        self.check_keyspace_option(args)?;
        let name = file.display().to_string();
        let open = || std::fs::File::open(file).map_err(|error| Failure::local("read", file, &error));
        let mut writer = Writer::new(self, only, args.existing());
        let databases = snapshot::databases(open()?, &name).await?;
        writer.warn_of_hidden_keys(&databases).await;
        writer.claim_all(databases).await?;
        self.if_stopped(Failure::interrupted("interrupted").advise(args.begin_again()));
        let progress = Progress::endless(&self.output);
        let loaded = snapshot::load(open()?, &name, &mut writer, None, &progress).await;
        loaded.map_err(|failure| failure.or_advise(args.begin_again()))?;
        drop(progress);
        writer.report.show(&self.output)
    }

    /// `import redis://...`.
    pub(crate) async fn import_live(&self, url: &str, only: Option<u64>, args: &TypedArgs) -> Result<Exit, Failure> {
        self.check_keyspace_option(args)?;
        let mut address = Address::read(url)?;
        address.database = only.or(address.database);
        let mut server = Server::connect(&address, self.global.timeout).await?;
        let info = server.info("default").await?;
        refuse_unfit(&address, &info, args)?;
        let mut writer = Writer::new(self, address.database, args.existing());
        let databases: BTreeSet<u64> = info.databases().into_keys().collect();
        // Refused before the server has any work, and emptied only once its snapshot is here.
        writer.check_all(&databases).await?;
        writer.warn_of_hidden_keys(&databases).await;
        let (replica, dump) = Replica::attach(server, &Progress::endless(&self.output)).await?;
        self.if_stopped(Failure::interrupted("interrupted").advise(args.begin_again()));
        writer.claim_all(databases).await?;
        let report = if args.is_live() {
            self.follow_server(&address, replica, dump, writer, args).await
        } else {
            drop(replica);
            let loaded =
                snapshot::load(dump, "the snapshot", &mut writer, None, &Progress::endless(&self.output)).await;
            loaded.map(|()| writer.report)
        };
        report.map_err(|failure| failure.or_advise(args.begin_again()))?.show(&self.output)
    }

    /// `--keyspace` does not choose the target of these imports. With `--overwrite`, that mistake would empty another keyspace.
    fn check_keyspace_option(&self, args: &TypedArgs) -> Result<(), Failure> {
        if !self.global.has_keyspace_option {
            return Ok(());
        }
        let why = "--keyspace has no effect: database N of the source is imported into the keyspace redisN";
        if args.overwrite && database(&self.global.keyspace).is_none() {
            return Err(Failure::usage(why).advise("leave it out; --database N imports only one database"));
        }
        self.output.note(why);
        Ok(())
    }

    /// Loads the snapshot and applies the changes, while those that come meanwhile wait in a file.
    async fn follow_server(
        &self,
        address: &Address,
        replica: Replica,
        dump: std::fs::File,
        mut writer: Writer<'_>,
        args: &TypedArgs,
    ) -> Result<Report, Failure> {
        let (spool, applied) = (Spool::new()?, Cell::new(replica.offset));
        let mut signal = signal(SignalKind::user_defined1())
            .map_err(|error| Failure::local("await", Path::new("SIGUSR1"), &error))?;
        let work = async {
            let mut held = Held::default();
            snapshot::load(dump, "the snapshot", &mut writer, Some(&mut held), &Progress::endless(&self.output))
                .await?;
            let mut follower = Follower::new(&spool, &applied, writer, held);
            let mut server = Server::connect(address, self.global.timeout).await?;
            if args.follow {
                let how =
                    if std::io::stdin().is_terminal() { "Enter" } else { "a line on standard input, or SIGUSR1," };
                self.output.note(&format!("the snapshot is here, and changes follow; {how} begins the cut-over"));
                follower.until_asked(&mut server, asked(&mut signal), &Progress::endless(&self.output)).await?;
            }
            follower.catch_up(&mut server, &Progress::endless(&self.output)).await?;
            let terms = Terms { pause: args.pause, may_be_incomplete: args.incomplete };
            cut_over::run(self, address, server, follower, terms).await
        };
        tokio::pin!(work);
        tokio::select! {
            done = &mut work => done,
            // The work learns of it when it next needs a change, and ends in order.
            () = replica.receive(&spool, &applied) => work.await,
        }
    }
}

/// Ready once a line has come on standard input, or the signal.
async fn asked(signal: &mut Signal) {
    // What was typed while the snapshot was loaded is no answer. Only a terminal can forget it.
    let _ = tcflush(std::io::stdin(), QueueSelector::IFlush);
    let line = async { Input::standard()?.take(Some(b'\n'), 4096).await };
    let has_line = async { line.await.is_ok_and(|line| !line.is_empty()) };
    tokio::select! {
        true = has_line => {}
        _ = signal.recv() => {}
    }
}

fn refuse_unfit(address: &Address, info: &Info, args: &TypedArgs) -> Result<(), Failure> {
    if info.is_cluster() {
        return Err(Failure::no("CLUSTER_MODE", format!("{address} is in cluster mode, and has only a part of the keys")).advise(
            "stop the writers, save each primary with `redis-cli --rdb FILE`, and bring each file with `kvctl import FILE --typed --add`",
        ));
    }
    if !args.is_live() {
        return Ok(());
    }
    if info.get("role") != "master" {
        let primary = format!("{}:{}", info.get("master_host"), info.get("master_port"));
        return Err(Failure::no("REPLICA", format!("{address} is a replica: pausing it would not stop the writes"))
            .advise(format!("import from its primary, {primary}")));
    }
    let version: Vec<u32> = info.get("redis_version").split('.').filter_map(|part| part.parse().ok()).collect();
    if version < vec![6, 2] {
        return Err(Failure::no(
            "TOO_OLD",
            format!("{address} cannot pause only its writes, which came with Redis 6.2"),
        )
        .advise("stop the writers yourself, and import without --follow and --cut-over"));
    }
    Ok(())
}
