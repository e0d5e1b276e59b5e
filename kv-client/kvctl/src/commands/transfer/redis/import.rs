//! Migration from Redis: `kvctl import redis://...` and `kvctl import FILE --typed` copy keys into the cluster's Redis
//! databases, preserving their types.
//!
//! kvctl attaches to a server as a replica, and receives a snapshot followed by the replication stream. The cut-over
//! pauses the server's writes, applies the last changes and compares key counts.
//!
//! Invariants:
//! - anything that is not imported is reported and makes the exit code non-zero;
//! - the source stays paused only after a successful or interrupted cut-over, and the output says so.
//!
//! Not here: importing a dump as JSON values (`transfer::import`).

// The modules follow the path of a key; the report comes last.
mod cut_over;
mod follow;
mod primary;
mod cross_database;
mod read_back;
mod replica;
mod snapshot;
pub(crate) mod changes;
mod equivalents;
mod rebuild;
mod deferred_expiry;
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

use self::cut_over::CutOverOptions;
use self::deferred_expiry::DeferredExpiries;
use self::follow::Follower;
use self::primary::Primary;
use self::replica::{Replica, Spool};
use self::report::Report;
use self::writer::{ExistingKeys, Writer};
use super::address::Address;
use super::server::{Info, RedisConnection};
use crate::context::Context;
use crate::io::exit::{Exit, Failure};
use crate::io::input::Input;
use crate::io::lifetime;
use crate::io::progress::Progress;

/// The options of `import` that apply to Redis databases.
#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Redis migration")]
pub(crate) struct TypedArgs {
    /// Import a Redis dump into the Redis databases, preserving types, instead of into a keyspace
    #[arg(long)]
    typed: bool,
    /// Empty each target database first; by default, a non-empty database is refused
    #[arg(long)]
    overwrite: bool,
    /// Keep existing keys, except those that the import replaces
    #[arg(long, conflicts_with_all = ["overwrite", "live"])]
    add: bool,
    /// Keep replicating after the snapshot; Enter, a line on standard input or SIGUSR1 starts the cut-over
    #[arg(long, group = "live")]
    follow: bool,
    /// Replicate until caught up, then cut over: pause the server's writes, apply the last ones, and compare key counts
    #[arg(long, group = "live")]
    cut_over: bool,
    /// How long the server's writes stay paused after the cut-over [default: 10m]
    #[arg(long, value_name = "DURATION", requires = "live", value_parser = lifetime::parse_lease)]
    pause: Option<Duration>,
    /// Cut over even if some data could not be imported
    #[arg(long, requires = "live")]
    incomplete: bool,
}

impl TypedArgs {
    /// Returns whether a file goes into the Redis databases. Fails on options that do not apply to that file.
    pub(crate) fn is_for_file(&self) -> Result<bool, Failure> {
        if self.is_live() {
            return Err(Failure::usage("--follow and --cut-over need a server, redis://HOST:PORT"));
        }
        if (self.overwrite || self.add) && !self.typed {
            return Err(Failure::usage("--overwrite and --add need a Redis server, or a dump with --typed"));
        }
        Ok(self.typed)
    }

    fn existing(&self) -> ExistingKeys {
        match (self.overwrite, self.add) {
            (true, _) => ExistingKeys::Deleted,
            (false, true) => ExistingKeys::Kept,
            (false, false) => ExistingKeys::Refused,
        }
    }

    /// Returns the hint for an import that ended early.
    fn restart_hint(&self) -> &'static str {
        if self.add {
            "the target databases hold only some of the keys: run the import again"
        } else if self.is_live() {
            "the target databases are out of date, and their keys do not expire: start again with --overwrite"
        } else {
            "the target databases hold only some of the keys: start again with --overwrite"
        }
    }

    fn is_live(&self) -> bool {
        self.follow || self.cut_over
    }
}

impl Context {
    /// Runs `import FILE --typed`.
    pub(crate) async fn import_typed(&self, file: &Path, only: Option<u64>, args: &TypedArgs) -> Result<Exit, Failure> {
        self.check_keyspace_option(args)?;
        let name = file.display().to_string();
        let open = || std::fs::File::open(file).map_err(|error| Failure::local("read", file, &error));
        let mut writer = Writer::new(self, only, args.existing(), args.restart_hint());
        let databases = snapshot::databases(open()?, &name).await?;
        writer.warn_of_hidden_keys(&databases).await;
        writer.claim_all(databases).await?;
        self.if_stopped(Failure::interrupted("interrupted").advise(args.restart_hint()));
        let progress = Progress::endless(&self.output);
        let loaded = snapshot::load(open()?, &name, &mut writer, None, &progress).await;
        loaded.map_err(|failure| failure.or_advise(args.restart_hint()))?;
        drop(progress);
        writer.confirm_destinations().await?;
        writer.report.show(&self.output)
    }

    /// Runs `import redis://...`.
    pub(crate) async fn import_live(&self, url: &str, only: Option<u64>, args: &TypedArgs) -> Result<Exit, Failure> {
        self.check_keyspace_option(args)?;
        let mut address = Address::read(url)?;
        address.database = only.or(address.database);
        let mut server = RedisConnection::connect(&address, self.global.timeout).await?;
        let info = server.info("default").await?;
        check_source(&address, &info, args)?;
        let mut writer = Writer::new(self, address.database, args.existing(), args.restart_hint());
        let databases: BTreeSet<u64> = info.databases().into_keys().collect();
        // Check the targets before the server starts a snapshot, but empty them only after it has arrived.
        writer.check_all(&databases).await?;
        writer.warn_of_hidden_keys(&databases).await;
        writer.warn_of_remaining_keys(&databases).await;
        let (replica, dump) = Replica::attach(server, &Progress::endless(&self.output)).await?;
        self.if_stopped(Failure::interrupted("interrupted").advise(args.restart_hint()));
        writer.claim_all(databases).await?;
        let report = if args.is_live() {
            self.follow_server(&address, replica, dump, writer, args).await
        } else {
            drop(replica);
            let loaded =
                snapshot::load(dump, "the snapshot", &mut writer, None, &Progress::endless(&self.output)).await;
            match loaded {
                Ok(()) => writer.confirm_destinations().await.map(|()| writer.report),
                Err(failure) => Err(failure),
            }
        };
        report.map_err(|failure| failure.or_advise(args.restart_hint()))?.show(&self.output)
    }

    /// `--keyspace` does not choose the target of these imports. With `--overwrite`, that mistake would empty another
    /// keyspace.
    fn check_keyspace_option(&self, args: &TypedArgs) -> Result<(), Failure> {
        if !self.global.has_keyspace_option {
            return Ok(());
        }
        let why = "--keyspace has no effect: database N of the source is imported into the keyspace redisN";
        if args.overwrite && database(&self.global.keyspace).is_none() {
            return Err(Failure::usage(why).advise("omit it; --database N imports only one database"));
        }
        self.output.note(why);
        Ok(())
    }

    /// Loads the snapshot and applies the replication stream, which is spooled to a file in the meantime.
    async fn follow_server(
        &self,
        address: &Address,
        replica: Replica,
        dump: std::fs::File,
        mut writer: Writer<'_>,
        args: &TypedArgs,
    ) -> Result<Report, Failure> {
        let spool = Spool::new()?;
        let applied = Cell::new(replica.offset);
        let replication_id = replica.replication_id.clone();
        let mut signal = signal(SignalKind::user_defined1())
            .map_err(|error| Failure::local("await", Path::new("SIGUSR1"), &error))?;
        let work = async {
            let mut expiries = DeferredExpiries::default();
            snapshot::load(dump, "the snapshot", &mut writer, Some(&mut expiries), &Progress::endless(&self.output))
                .await?;
            let mut follower = Follower::new(&spool, &applied, writer, expiries);
            let mut server = Primary::connect(address, &replication_id, self.global.timeout).await?;
            if args.follow {
                let how =
                    if std::io::stdin().is_terminal() { "Enter" } else { "a line on standard input, or SIGUSR1," };
                self.output.note(&format!(
                    "the snapshot is loaded, and changes are being replicated; {how} starts the cut-over"
                ));
                follower
                    .until_cut_over(&mut server, cut_over_requested(&mut signal), &Progress::endless(&self.output))
                    .await?;
            }
            follower.catch_up(&mut server, &Progress::endless(&self.output)).await?;
            let options = CutOverOptions { pause: args.pause, may_be_incomplete: args.incomplete };
            cut_over::run(self, server, follower, options).await
        };
        tokio::pin!(work);
        tokio::select! {
            done = &mut work => done,
            // The connection failed. `work` gets the error when it next reads the spool, and cleans up.
            () = replica.receive(&spool, &applied) => work.await,
        }
    }
}

/// Waits for a line on standard input or for the signal.
async fn cut_over_requested(signal: &mut Signal) {
    // Discard anything typed while the snapshot was loading. This works only on a terminal.
    let _ = tcflush(std::io::stdin(), QueueSelector::IFlush);
    let line = async { Input::standard()?.take(Some(b'\n'), 4096).await };
    let has_line = async { line.await.is_ok_and(|line| !line.is_empty()) };
    tokio::select! {
        true = has_line => {}
        _ = signal.recv() => {}
    }
}

fn check_source(address: &Address, info: &Info, args: &TypedArgs) -> Result<(), Failure> {
    if info.is_cluster() {
        return Err(Failure::no(
            "CLUSTER_MODE",
            format!("{address} is in cluster mode, and has only a part of the keys"),
        )
        .advise(
            "stop the writers, save each primary with `redis-cli --rdb FILE`, and import each file with \
             `kvctl import FILE --typed --add`",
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
            format!("{address} does not support CLIENT PAUSE WRITE, which needs Redis 6.2"),
        )
        .advise("stop the writers yourself, and import without --follow and --cut-over"));
    }
    Ok(())
}
