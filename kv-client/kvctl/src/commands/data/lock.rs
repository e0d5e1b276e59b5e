//! `kvctl lock` and `kvctl elect`: run a command while holding a distributed lock, or show the lock's holders and
//! waiters.
//!
//! Invariants: the lock is released only after the whole job has ended; a waiter that is stopped withdraws its claim.
//!
//! Not here: the lock's queue (kv-client's `lock`), running and terminating the command (`job`).

use std::ffi::OsString;
use std::time::Duration;

use kv_client::{Lock, LockClaim, LockMode, LockRequest};
use serde_json::{Value, json};

use crate::commands::data::job::{self, Job, Outcome};
use crate::commands::data::put_get_del::written;
use crate::context::Context;
use crate::context::signals::JobSignals;
use crate::io::duration;
use crate::io::exit::{Exit, Explain as _, Failure};
use crate::io::lifetime::parse_lease;
use crate::io::output::Grid;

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
        self.hold(lock, &args.holder, args.wait).await
    }

    /// Runs `elect`.
    pub(crate) async fn elect(&self, args: &ElectArgs) -> Result<Exit, Failure> {
        self.hold(self.here().lock(&args.name), &args.holder, None).await
    }

    async fn hold(&self, lock: LockRequest, args: &HolderArgs, wait: Option<Duration>) -> Result<Exit, Failure> {
        if args.command.is_empty() {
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
                return "the lock is not held".to_owned();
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
