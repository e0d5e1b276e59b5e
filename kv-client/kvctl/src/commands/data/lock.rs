//! `kvctl lock` and `kvctl elect`: run a command while holding a distributed lock, or show the lock's holders and
//! waiters.
//!
//! Invariants: the lock is released only after the whole job has ended; a waiter that is stopped withdraws its claim.
//!
//! Not here: the lock's queue (kv-client's `lock`), running and terminating the command (`job`).

use std::ffi::OsString;
use std::time::Duration;

use kv_client::{Lock, LockClaim, LockMode, LockRequest, ServiceError};
use kv_view::etcd_locks::{ClaimView, LockSearch, Locks};
use kv_view::human::NOTHING;
use serde_json::{Value, json};

use crate::commands::data::job::{self, Job, Outcome};
use crate::commands::data::put_get_del::written;
use crate::context::Context;
use crate::context::signals::JobSignals;
use crate::io::duration;
use crate::io::exit::{Exit, Explain as _, Failure};
use crate::io::lifetime::parse_lease;
use crate::io::output::Grid;
use crate::io::values;

const NOT_HELD: &str = "the lock is not held";
/// The memory for the keys under the name of an etcd lock: enough for several hundred thousand waiters.
const ETCD_QUEUE_BYTES_MAX: usize = 64 << 20;

/// Arguments of `lock`.
#[derive(Clone, Debug, clap::Args)]
#[command(override_usage = "kvctl lock [OPTIONS] <NAME> [-- COMMAND...]")]
pub(crate) struct LockArgs {
    /// Lock name; its state is stored under keys that begin with `lock:`
    name: String,
    /// Acquire the lock in shared mode
    #[arg(long, conflicts_with = "among")]
    shared: bool,
    /// Use the lock as a semaphore with up to N holders
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    among: Option<u32>,
    /// Maximum time to wait for the lock
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    wait: Option<Duration>,
    #[command(flatten)]
    holder: HolderArgs,
}

/// Arguments of `elect`.
#[derive(Clone, Debug, clap::Args)]
#[command(override_usage = "kvctl elect [OPTIONS] <NAME> [-- COMMAND...]")]
pub(crate) struct ElectArgs {
    /// Election name; the leader holds the lock of this name
    name: String,
    #[command(flatten)]
    holder: HolderArgs,
}

#[derive(Clone, Debug, clap::Args)]
struct HolderArgs {
    /// Owner name shown to other clients. Default: host name and process ID
    #[arg(long, value_name = "OWNER")]
    owner: Option<String>,
    /// How long this process may be unresponsive before the lock passes to the next waiter; at least 1s
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = parse_lease)]
    lease: Duration,
    /// Command to run under the lock, with the fencing token in KV_LOCK_TOKEN. Without a command, holders and waiters
    /// are listed
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

impl Context {
    /// Runs `lock`.
    pub(crate) async fn lock(&self, args: &LockArgs) -> Result<Exit, Failure> {
        let lock = self.here().lock(&args.name);
        let lock = match args.among {
            Some(limit) => lock.among(limit),
            None if args.shared => lock.shared(),
            None => lock,
        };
        self.hold(&args.name, lock, &args.holder, args.wait).await
    }

    /// Runs `elect`.
    pub(crate) async fn elect(&self, args: &ElectArgs) -> Result<Exit, Failure> {
        self.hold(&args.name, self.here().lock(&args.name), &args.holder, None).await
    }

    async fn hold(
        &self,
        name: &str,
        lock: LockRequest,
        args: &HolderArgs,
        wait: Option<Duration>,
    ) -> Result<Exit, Failure> {
        if args.command.is_empty() {
            if self.here().is_etcd().await.map_err(|error| error.read("read the lock"))? {
                return self.show_etcd_claims(name.as_bytes()).await;
            }
            let claims = lock.claims().await.map_err(|error| error.read("read the lock"))?;
            return self.show_claims(&claims);
        }
        let mut signals = JobSignals::new(self.session);
        let done = tokio::select! {
            biased;
            signal = signals.next() => Ok(signal),
            acquired = self.acquire(lock, args, wait) => match acquired {
                Ok(lock) => self.run_holding(lock, args, &mut signals).await,
                Err(failure) => Err(failure),
            },
        };
        self.finish_job(signals, done).await
    }

    async fn acquire(&self, lock: LockRequest, args: &HolderArgs, wait: Option<Duration>) -> Result<Lock, Failure> {
        if let Some(holder) = lock.claims().await.ok().and_then(|claims| claims.into_iter().find(|claim| claim.holds)) {
            self.output.note(&format!("{} has held the lock since {}", holder.owner, written(holder.token.0)));
        }
        let owner = args.owner.clone().unwrap_or_else(job::own_name);
        let lock = lock.owner(owner).ttl(args.lease);
        let acquired = match wait {
            Some(wait) => lock.within(wait).await,
            None => lock.await.map(Some),
        };
        acquired.map_err(|error| error.write("acquire the lock"))?.ok_or_else(|| {
            Failure::no("LOCK_HELD", "the lock is held by another client")
                .advise("kvctl lock without a command shows the holder")
        })
    }

    /// Runs the job and releases the lock. After a failure the lock is dropped, which releases it in the background.
    async fn run_holding(&self, lock: Lock, args: &HolderArgs, signals: &mut JobSignals) -> Result<Exit, Failure> {
        let token = OsString::from(lock.token().0.to_string());
        let variables = [("KV_LOCK_TOKEN", token.as_os_str())];
        let job = Job {
            command: &args.command,
            variables: &variables,
            input: None,
            validity: lock.validity(),
            lease: args.lease,
        };
        match job.run(signals, &self.output).await? {
            Outcome::Exited(exit) | Outcome::Stopped(exit) => {
                lock.release().await.map_err(|error| error.write("release the lock"))?;
                Ok(exit)
            }
            Outcome::LockLost => {
                let lost = "the lock was lost, and the command was terminated";
                Err(match lock.renewal_error().filter(kv_client::Error::is_unauthenticated) {
                    Some(error) => error.read("renewal").at(lost),
                    None => Failure::no("LOCK_LOST", lost).advise(
                        "no renewal succeeded in time: if writes are slow, set --lease to 2.5 times the slowest write",
                    ),
                })
            }
        }
    }

    async fn find_etcd_locks(&self, mut search: LockSearch) -> Result<Locks, Failure> {
        while let Some(call) = search.next_call() {
            let reply = match self.here().etcd_read(call).await {
                Err(error) if matches!(error.service(), Some(ServiceError::Refused { .. })) => break,
                reply => reply.map_err(|error| error.read("read the lock"))?,
            };
            search.accept(reply).map_err(|error| Failure::service(&error))?;
        }
        let mut cursor = None;
        while let Some(request) = search.next_scan() {
            let scan = self.here().scan().start(request.start).end(request.end);
            let scan = if request.keys_only { scan.keys_only() } else { scan };
            match scan.page(cursor.take()).in_full().await.map_err(|error| error.read("read the lock"))? {
                (entries, Some(next)) if entries.is_empty() => cursor = Some(next),
                (entries, next) => {
                    search.accept_scan(entries, next.is_some()).map_err(|error| Failure::service(&error))?
                }
            }
        }
        Ok(search.finish())
    }

    async fn show_etcd_claims(&self, name: &[u8]) -> Result<Exit, Failure> {
        let mut locks = self.find_etcd_locks(LockSearch::queue(name, ETCD_QUEUE_BYTES_MAX)).await?;
        if locks.is_partial {
            let why = format!("{} has too many keys under it to be a lock", values::show(name));
            return Err(Failure::usage(why).advise("give the lock's whole name"));
        }
        if locks.queues.is_empty() {
            match self.find_etcd_locks(LockSearch::key(name)).await {
                // A contender needs a grant only on `NAME/`.
                Err(failure) if failure.is_access_denied() => {}
                found => locks = found?,
            }
        }
        let queue = locks.queues.remove(name).unwrap_or_default();
        let claims: Vec<_> = queue.iter().enumerate().map(|(place, entry)| ClaimView::of(entry, place == 0)).collect();
        self.output.show(json!({ "claims": claims }), |style| {
            if claims.is_empty() {
                return NOT_HELD.to_owned();
            }
            let mut grid = Grid::new(&["STATE", "OWNER", "KEY", "LEASE", ">TOKEN?"]);
            for (claim, entry) in claims.iter().zip(&queue) {
                grid.row(vec![
                    if claim.holds { "holds" } else { "waits" }.into(),
                    if entry.value.is_empty() { NOTHING.to_owned() } else { self.display_value(&entry.value) }.into(),
                    self.show_key(&entry.key).into(),
                    claim.lease.as_deref().unwrap_or(NOTHING).into(),
                    claim.token.as_str().into(),
                ]);
            }
            grid.render(style)
        })?;
        Ok(Exit::Ok)
    }

    fn show_claims(&self, claims: &[LockClaim]) -> Result<Exit, Failure> {
        let mode = |claim: &LockClaim| match claim.mode {
            LockMode::Exclusive => "exclusive".to_owned(),
            LockMode::Shared => "shared".to_owned(),
            LockMode::Among(limit) => format!("among {limit}"),
        };
        let document = |claim: &LockClaim| {
            json!({
                "owner": claim.owner,
                "mode": mode(claim),
                "holds": claim.holds,
                "token": claim.token.0.to_string(),
                "since_ms": claim.token.0 >> 16,
            })
        };
        let json = json!({ "claims": claims.iter().map(document).collect::<Vec<Value>>() });
        self.output.show(json, |style| {
            if claims.is_empty() {
                return NOT_HELD.to_owned();
            }
            let mut grid = Grid::new(&["STATE", "OWNER", "MODE", "SINCE", ">TOKEN?"]);
            for claim in claims {
                let state = if claim.holds { "holds" } else { "waits" };
                let since = written(claim.token.0);
                grid.row(vec![
                    state.into(),
                    claim.owner.clone().into(),
                    mode(claim).into(),
                    since.into(),
                    claim.token.0.into(),
                ]);
            }
            grid.render(style)
        })?;
        Ok(Exit::Ok)
    }
}
