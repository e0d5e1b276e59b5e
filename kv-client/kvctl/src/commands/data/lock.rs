//! `lock` and `elect`: run a command while a lock is held, or show who holds it.
//!
//! Invariants: the lock is released only after the whole job has ended; a waiter that is stopped withdraws its claim.
//!
//! Not here: whose turn it is (kv-client, lock), running and ending the job (job).

use std::ffi::OsString;
use std::time::Duration;

use kv_client::{Lock, LockClaim, LockMode, LockRequest};
use serde_json::{Value, json};

use crate::commands::data::job::{self, Job, Outcome};
use crate::commands::data::put_get_del::written;
use crate::context::Context;
use crate::context::signals::JobSignals;
use crate::io::exit::{Exit, Explain as _, Failure};
use crate::io::lifetime::parse_lease;
use crate::io::output::Grid;

/// `lock`.
#[derive(Clone, Debug, clap::Args)]
#[command(override_usage = "kvctl lock [OPTIONS] <NAME> [-- COMMAND...]")]
pub(crate) struct LockArgs {
    /// The lock: any name; what is known of it lies under keys that begin with `lock:`
    name: String,
    /// Hold it together with others that share it
    #[arg(long, conflicts_with = "among")]
    shared: bool,
    /// Hold it together with others, so many in all
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    among: Option<u32>,
    /// Wait for so long at most
    #[arg(long, value_name = "DURATION", value_parser = kv_proto::duration::parse)]
    wait: Option<Duration>,
    #[command(flatten)]
    held: HeldArgs,
}

/// `elect`.
#[derive(Clone, Debug, clap::Args)]
#[command(override_usage = "kvctl elect [OPTIONS] <NAME> [-- COMMAND...]")]
pub(crate) struct ElectArgs {
    /// The election: any name; the leader holds the lock of that name
    name: String,
    #[command(flatten)]
    held: HeldArgs,
}

#[derive(Clone, Debug, clap::Args)]
struct HeldArgs {
    /// Who this is, for those who look; default: this machine and process
    #[arg(long, value_name = "OWNER")]
    owner: Option<String>,
    /// After so long without a sign of life the next one has its turn; at least 1s
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = parse_lease)]
    lease: Duration,
    /// What runs meanwhile, with the token that proves it in KV_LOCK_TOKEN; without it the holder and those who wait are shown
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

impl Context {
    /// `lock`.
    pub(crate) async fn lock(&self, args: &LockArgs) -> Result<Exit, Failure> {
        let lock = self.here().lock(&args.name);
        let lock = match args.among {
            Some(most) => lock.among(most),
            None if args.shared => lock.shared(),
            None => lock,
        };
        self.hold(lock, &args.held, args.wait).await
    }

    /// `elect`.
    pub(crate) async fn elect(&self, args: &ElectArgs) -> Result<Exit, Failure> {
        self.hold(self.here().lock(&args.name), &args.held, None).await
    }

    async fn hold(&self, lock: LockRequest, args: &HeldArgs, wait: Option<Duration>) -> Result<Exit, Failure> {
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

    async fn acquire(&self, lock: LockRequest, args: &HeldArgs, wait: Option<Duration>) -> Result<Lock, Failure> {
        if let Some(holder) = lock.claims().await.ok().and_then(|claims| claims.into_iter().find(|claim| claim.holds)) {
            self.output.note(&format!("{} holds it since {}", holder.owner, written(holder.token.0)));
        }
        let owner = args.owner.clone().unwrap_or_else(job::own_name);
        let lock = lock.owner(owner).ttl(args.lease).within(wait.unwrap_or(Duration::MAX / 4));
        lock.await.map_err(|error| error.write("take the lock"))?.ok_or_else(|| {
            Failure::no("LOCK_HELD", "others hold the lock").advise("without a command, kvctl lock shows who")
        })
    }

    /// Runs the job and releases the lock. After a failure the lock is dropped, which releases it in the background.
    async fn run_holding(&self, lock: Lock, args: &HeldArgs, signals: &mut JobSignals) -> Result<Exit, Failure> {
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
                lock.release().await.map_err(|error| error.write("give the lock back"))?;
                Ok(exit)
            }
            Outcome::LockLost => {
                let lost = "the lock was lost, and the command was ended";
                Err(match lock.renewal_error().filter(kv_client::Error::is_unauthenticated) {
                    Some(error) => error.read("renewal").at(lost),
                    None => {
                        Failure::no("LOCK_LOST", lost).advise("the cluster heard nothing of this process for a --lease")
                    }
                })
            }
        }
    }

    fn show_claims(&self, claims: &[LockClaim]) -> Result<Exit, Failure> {
        let mode = |claim: &LockClaim| match claim.mode {
            LockMode::Exclusive => "exclusive".to_owned(),
            LockMode::Shared => "shared".to_owned(),
            LockMode::Among(most) => format!("among {most}"),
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
        self.output.show(json, |look| {
            if claims.is_empty() {
                return "nobody holds it".to_owned();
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
            grid.render(look)
        })?;
        Ok(Exit::Ok)
    }
}
