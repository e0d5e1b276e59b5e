//! `lease`: keys that live as long as somebody renews them.
//!
//! Not here: writing such a key (data, lifetime).

use std::pin::pin;
use std::time::Duration;

use clap::Subcommand;
use kv_client::{LeaseId, LeaseInfo};
use kv_view::human;
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::context::Context;
use crate::context::signals;
use crate::io::exit::{Exit, Explain as _, Failure};
use crate::io::lifetime::{millis, parse_lease};
use crate::io::output::Grid;

/// A lease is renewed so many times while it lasts.
const RENEWALS: u32 = 3;

/// `lease`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum LeaseCommand {
    /// List leases
    #[command(visible_alias = "ls")]
    List,
    /// Begin a lease; `put --lease` writes keys that live as long as it does
    Grant {
        /// It lasts so long after it was renewed last; at least 1s
        #[arg(value_name = "DURATION", value_parser = parse_lease)]
        ttl: Duration,
        /// Whose it is, for those who look
        #[arg(long, default_value = "kvctl", value_name = "OWNER")]
        owner: String,
    },
    /// Renew a lease until this command is ended
    KeepAlive {
        /// Its id
        id: LeaseId,
        /// Renew it once
        #[arg(long)]
        once: bool,
    },
    /// End a lease; what lives as long as it is deleted within about a second
    Revoke {
        /// Its id
        id: LeaseId,
    },
}

fn none(id: LeaseId) -> Failure {
    Failure::no("LEASE_NOT_FOUND", format!("there is no lease {id} in this keyspace, or it has ended"))
        .advise("kvctl lease list shows those there are, kvctl lease grant begins one")
}

impl Context {
    /// Refuses to write a key that would vanish at once.
    pub(crate) async fn check_lease(&self, lease: Option<LeaseId>) -> Result<(), Failure> {
        let Some(id) = lease else { return Ok(()) };
        let found = self.here().get(id.key()).await.map_err(|error| error.read(&format!("look for lease {id}")))?;
        found.map(drop).ok_or_else(|| none(id))
    }

    /// `lease ...`.
    pub(crate) async fn lease(&self, command: &LeaseCommand) -> Result<Exit, Failure> {
        let (here, mut is_told) = (self.here(), false);
        match command {
            LeaseCommand::List => {
                let leases = here.leases().await.map_err(|error| error.read("list leases"))?;
                let json = json!({ "leases": leases.iter().map(to_json).collect::<Vec<_>>() });
                self.output.show(json, |look| {
                    if leases.is_empty() { "there are no leases".to_owned() } else { table(&leases).render(look) }
                })?;
            }
            LeaseCommand::Grant { ttl, owner } => {
                let granted = here.lease(*ttl).owner(owner).grant().await;
                let id = granted.map_err(|error| error.write("begin a lease"))?;
                self.output.show(json!({ "id": id.to_string(), "ttl_ms": millis(*ttl) }), |_| id.to_string())?;
            }
            LeaseCommand::KeepAlive { id, once } => {
                let mut stopped = pin!(signals::requested(self.session));
                loop {
                    let renewed = here.renew_lease(*id).await;
                    let renewed = renewed.map_err(|error| error.write(&format!("renew lease {id}")))?;
                    let ttl = renewed.ok_or_else(|| none(*id))?;
                    if *once {
                        let json = json!({ "id": id.to_string(), "ttl_ms": millis(ttl) });
                        self.output.show(json, |_| format!("lease {id} lasts for {} more", human::left(ttl)))?;
                        break;
                    }
                    if !std::mem::replace(&mut is_told, true) {
                        self.output.note(&format!("renewing lease {id}; Ctrl-C ends that"));
                    }
                    tokio::select! {
                        () = sleep(ttl / RENEWALS) => {}
                        signal = &mut stopped => return Ok(signal),
                    }
                }
            }
            LeaseCommand::Revoke { id } => {
                let revoked = here.revoke_lease(*id).await.map_err(|error| error.write(&format!("end lease {id}")))?;
                if !revoked {
                    return Err(none(*id));
                }
                self.output.show(json!({ "id": id.to_string() }), |_| format!("lease {id} has ended"))?;
            }
        }
        Ok(Exit::Ok)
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

fn table(leases: &[LeaseInfo]) -> Grid {
    let mut grid = Grid::new(&["ID", "OWNER", ">LASTS", ">LEFT"]);
    for lease in leases {
        let (ttl, left) = (human::left(lease.ttl), human::left(lease.left));
        grid.row(vec![lease.id.to_string().into(), lease.owner.clone().into(), ttl.into(), left.into()]);
    }
    grid
}
