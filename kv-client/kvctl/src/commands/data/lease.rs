//! `kvctl lease`: grants, renews, lists and revokes leases. As in etcd, keys attached to a lease are deleted when it
//! ends.
//!
//! Not here: attaching a key to a lease (`put_get_del`, `lifetime`).

use std::time::Duration;

use clap::Subcommand;
use kv_client::{LeaseId, LeaseInfo};
use kv_view::human;
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::context::Context;
use crate::context::signals;
use crate::io::exit::{Exit, Explain as _, Failure, is_transient};
use crate::io::lifetime::{millis, parse_lease};
use crate::io::output::Grid;

/// Number of renewals within one TTL.
const RENEWALS_PER_TTL: u32 = 3;

/// The pause after a renewal that failed.
const RETRY_BACKOFF: Duration = Duration::from_millis(200);

/// Subcommands of `lease`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum LeaseCommand {
    /// List leases
    #[command(visible_alias = "ls")]
    List,
    /// Create a lease; `put --lease` attaches keys to it
    Grant {
        /// Time to live after each renewal; at least 1s
        #[arg(value_name = "DURATION", value_parser = parse_lease)]
        ttl: Duration,
        /// Label shown in `lease list`; in a secure cluster the lease still belongs to the calling user
        #[arg(long, default_value = "kvctl", value_name = "OWNER")]
        owner: String,
    },
    /// Renew a lease until stopped
    KeepAlive {
        /// Lease ID
        id: LeaseId,
        /// Renew once and exit
        #[arg(long)]
        once: bool,
    },
    /// Revoke a lease; its keys are deleted within about a second
    Revoke {
        /// Lease ID
        id: LeaseId,
    },
}

fn not_found(id: LeaseId) -> Failure {
    Failure::no("LEASE_NOT_FOUND", format!("there is no lease {id} in this keyspace, or it has ended"))
        .advise("kvctl lease list shows the leases; kvctl lease grant creates one")
}

fn not_renewed(id: LeaseId, error: &kv_client::Error) -> Failure {
    error.write(&format!("renew lease {id}"))
}

impl Context {
    /// Checks that the lease exists, because a key attached to a missing lease would be deleted at once.
    pub(crate) async fn check_lease(&self, lease: Option<LeaseId>) -> Result<(), Failure> {
        let Some(id) = lease else { return Ok(()) };
        let found = self.here().get(id.key()).await.map_err(|error| error.read(&format!("look up lease {id}")))?;
        found.map(drop).ok_or_else(|| not_found(id))
    }

    /// Runs `lease`.
    pub(crate) async fn lease(&self, command: &LeaseCommand) -> Result<Exit, Failure> {
        let here = self.here();
        match command {
            LeaseCommand::List => {
                let leases = here.leases().await.map_err(|error| error.read("list leases"))?;
                let json = json!({ "leases": leases.iter().map(to_json).collect::<Vec<_>>() });
                self.output.show(json, |style| {
                    if leases.is_empty() { "there are no leases".to_owned() } else { table(&leases).render(style) }
                })?;
            }
            LeaseCommand::Grant { ttl, owner } => {
                let granted = here.lease(*ttl).owner(owner).grant().await;
                let id = granted.map_err(|error| error.write("grant a lease"))?;
                self.output.show(json!({ "id": id.to_string(), "ttl_ms": millis(*ttl) }), |_| id.to_string())?;
            }
            LeaseCommand::KeepAlive { id, once } => {
                let renewed = here.renew_lease(*id).await.map_err(|error| not_renewed(*id, &error))?;
                let ttl = renewed.ok_or_else(|| not_found(*id))?;
                if !*once {
                    let stopped = signals::requested(self.session);
                    self.output.note(&format!("renewing lease {id}; press Ctrl-C to stop"));
                    return tokio::select! {
                        biased;
                        signal = stopped => Ok(signal),
                        failure = self.keep_renewing(*id, ttl) => Err(failure),
                    };
                }
                let json = json!({ "id": id.to_string(), "ttl_ms": millis(ttl) });
                self.output.show(json, |_| format!("lease {id} is renewed for {}", human::left(ttl)))?;
            }
            LeaseCommand::Revoke { id } => {
                let revoked =
                    here.revoke_lease(*id).await.map_err(|error| error.write(&format!("revoke lease {id}")))?;
                if !revoked {
                    return Err(not_found(*id));
                }
                self.output.show(json!({ "id": id.to_string() }), |_| format!("lease {id} is revoked"))?;
            }
        }
        Ok(Exit::Ok)
    }

    /// Renews a lease until it has ended or the cluster refuses. An outage does not count against the lease, so the
    /// renewals continue through it.
    async fn keep_renewing(&self, id: LeaseId, ttl: Duration) -> Failure {
        let here = self.here();
        let mut pause = ttl / RENEWALS_PER_TTL;
        let mut is_failing = false;
        loop {
            sleep(pause).await;
            match here.renew_lease(id).await {
                Ok(Some(ttl)) => {
                    pause = ttl / RENEWALS_PER_TTL;
                    if std::mem::take(&mut is_failing) {
                        self.output.note(&format!("lease {id} is renewed again"));
                    }
                }
                Ok(None) => return not_found(id),
                Err(error) if is_transient(&error) => {
                    pause = RETRY_BACKOFF;
                    if !std::mem::replace(&mut is_failing, true) {
                        self.output.warn(&format!("cannot renew lease {id}, and retrying: {error}"));
                    }
                }
                Err(error) => return not_renewed(id, &error),
            }
        }
    }
}

fn to_json(lease: &LeaseInfo) -> Value {
    json!({
        "id": lease.id.to_string(),
        "owner": lease.owner,
        "ttl_ms": millis(lease.ttl),
        "left_ms": millis(lease.left),
    })
}

/// The name that a client gave is called a label, because it is not the user that owns the lease.
fn table(leases: &[LeaseInfo]) -> Grid {
    let mut grid = Grid::new(&["ID", "LABEL", ">TTL", ">LEFT"]);
    for lease in leases {
        let ttl = human::left(lease.ttl);
        let left = human::left(lease.left);
        grid.row(vec![lease.id.to_string().into(), lease.owner.clone().into(), ttl.into(), left.into()]);
    }
    grid
}
