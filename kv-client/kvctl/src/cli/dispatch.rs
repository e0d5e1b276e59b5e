//! Calls the implementation of a parsed command, and stops it when a signal arrives.

use clap::CommandFactory as _;
use kv_client::latest::{as_maintenance, waiting_for_disk_space};

use crate::cli::args::{Cli, Command};
use crate::cli::man::write_man_pages;
use crate::commands::backup::BackupCommand;
use crate::commands::data::consumer::ConsumerCommand;
use crate::commands::transfer::replicate::ReplicateCommand;
use crate::context::Context;
use crate::io::exit::{Exit, Failure};
use crate::io::output::Format;

impl Context {
    /// Runs one command until it completes or a signal stops it.
    pub(crate) async fn run(&self, command: &Command) -> Result<Exit, Failure> {
        if self.output.format == Format::Value && !matches!(command, Command::Get(_)) {
            return Err(Failure::usage("-o value applies only to get: use table or json"));
        }
        // These tools get only the spare write rate, and `kvctl advise` must not blame an application for their
        // requests. A promotion or switchover is urgent, so it is not among them.
        let is_maintenance = matches!(
            command,
            Command::Backup(_)
                | Command::Export(_)
                | Command::Import(_)
                | Command::Mirror(_)
                | Command::Replicate(ReplicateCommand::Run(_) | ReplicateCommand::Status(_))
                | Command::Doctor(_)
                | Command::Debug(_)
        );
        let waits_for_disks = matches!(command, Command::Import(_) | Command::Backup(BackupCommand::Restore(_)));
        let output = self.output;
        let report = move |error: &kv_client::Error| output.warn(&format!("waiting for disk space: {error}"));
        let work = Box::pin(self.command(command));
        let work = async { if waits_for_disks { waiting_for_disk_space(report, work).await } else { work.await } };
        let work = self.traced(async { if is_maintenance { as_maintenance(work).await } else { work.await } });
        // These commands handle signals themselves: bench cleans up, watch prints its position, a backup keeps its
        // snapshot, and locks and consumer parts are released.
        let handles_signals = matches!(
            command,
            Command::Bench(_)
                | Command::Watch(_)
                | Command::Lease(_)
                | Command::Backup(BackupCommand::Archive(_) | BackupCommand::Create(_))
                | Command::Mirror(_)
                | Command::Replicate(ReplicateCommand::Run(_))
                | Command::Consumer(ConsumerCommand::Read(_))
                | Command::Lock(_)
                | Command::Elect(_)
        );
        let done = if handles_signals { work.await } else { self.unless_stopped(work).await };
        // These commands take no snapshots, and a second signal may have ended the wait for their own releases.
        if !matches!(command, Command::Lock(_) | Command::Elect(_) | Command::Consumer(_)) {
            self.release_snapshots().await;
        }
        done.map_err(|failure| failure.near(&self.global.endpoints))
    }

    async fn command(&self, command: &Command) -> Result<Exit, Failure> {
        match command {
            Command::Put(args) => self.put(args).await,
            Command::Get(args) => self.get(args).await,
            Command::Del(args) => self.del(args).await,
            Command::Incr(args) => self.incr(args).await,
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
            Command::Pin(command) => self.pin(command).await,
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
            Command::ApiKey(command) => self.api_key(command).await,
            Command::Security(command) => self.security(command).await,
            Command::Tenant(command) => self.tenant(command).await,
            Command::Encryption(command) => self.encryption(command).await,
            Command::Audit(command) => self.audit(command).await,
            Command::ClusterSecret(args) => self.cluster_secret(args),
            Command::Apply(args) => self.apply_file(args).await,
            Command::Upgrade(command) => self.upgrade(command).await,
            Command::Status(args) => self.status(args).await,
            Command::Health => self.health().await,
            Command::Doctor(args) => self.doctor(args).await,
            Command::Capacity(args) => self.capacity(args).await,
            Command::Disk(args) => self.disk(args).await,
            Command::Compact(args) => self.compact(args).await,
            Command::Debug(command) => self.debug(command).await,
            Command::Slow(args) => self.slow(args).await,
            Command::Explain(args) => self.explain(args).await,
            Command::Advise(args) => self.advise(args).await,
            Command::Settings(args) => self.settings(args).await,
            Command::Webhook(command) => self.webhook(command).await,
            Command::Bench(args) => self.bench(args).await,
            Command::Completions { shell } => {
                let mut script = Vec::new();
                clap_complete::generate(*shell, &mut Cli::command(), "kvctl", &mut script);
                self.output.raw(&script)?;
                Ok(Exit::Ok)
            }
            Command::Man { directory } => {
                let written = write_man_pages(Cli::command(), directory);
                written.map(|()| Exit::Ok).map_err(|error| Failure::local("write man pages into", directory, &error))
            }
            Command::Shell => Err(Failure::usage("already in the interactive shell")),
        }
    }
}
