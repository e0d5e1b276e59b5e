//! The placement controller's loop: runs rounds while this node leads shard 1, which stores the catalog.
//!
//! Invariants: rounds do not overlap, and all polls and steps end with the leadership. The next controller discovers the
//! outcome of an abandoned step, as it would after a crash.
//!
//! Not here: the work of one round (`round`).

use std::sync::Arc;
use std::time::Duration;

use kv_node_base::config::Config;
use kv_node_base::{log, stalls};
use kv_node_catalog::current::CurrentCatalog;
use kv_node_planner::controller::observed::SharedObservation;
use kv_proto::ids::SYSTEM_SHARD;
use kv_raft::replica::Replica;
use kv_raft::ticks;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use super::executor::Executor;
use super::observer::Observer;
use super::round::Rounds;
use crate::cluster::host::Host;
use crate::cluster::peers::Peers;

/// Minimum interval between idle rounds, and so the delay in noticing an imbalance or the end of an outage.
const IDLE_INTERVAL_MIN: Duration = Duration::from_secs(2);

/// The idle interval grows with the shards, up to [`IDLE_INTERVAL_MAX`], because each round plans for all of them.
const IDLE_INTERVAL_PER_SHARD: Duration = Duration::from_millis(5);
const IDLE_INTERVAL_MAX: Duration = Duration::from_secs(5);

/// Interval between rounds while work is in progress.
const BUSY_INTERVAL: Duration = Duration::from_millis(150);

/// A catalog change or a completed step triggers the next round after this multiple of the last round's duration, at most
/// [`BUSY_INTERVAL`]. A thousand new shards elect their leaders one by one, and every round reads all of them.
const DEBOUNCE_FACTOR: u32 = 4;

/// Interval between checks whether this node leads shard 1.
const LEADERSHIP_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The name under which failing rounds are reported.
const JOB: &str = "placement";

/// The placement controller. Every node has one, which is active while the node leads shard 1.
pub struct Controller {
    cluster_id: String,
    host: Arc<Host>,
    current: Arc<CurrentCatalog>,
    peers: Peers,
    /// Notified of every catalog change that the controller makes.
    changed: Arc<Notify>,
    /// The node's configuration at startup.
    config: Arc<Config>,
    /// The latest observation, shared with the admin service; empty while this controller is inactive.
    observation: SharedObservation,
}

impl Controller {
    /// Does nothing before [`Controller::run`].
    #[must_use]
    pub fn new(
        cluster_id: String,
        host: Arc<Host>,
        current: Arc<CurrentCatalog>,
        peers: Peers,
        changed: Arc<Notify>,
    ) -> Self {
        let observation = SharedObservation::default();
        Self { cluster_id, host, current, peers, changed, config: Arc::default(), observation }
    }

    /// Makes the controller publish each observation in this slot.
    #[must_use]
    pub fn publishing_to(self, observation: &SharedObservation) -> Self {
        Self { observation: Arc::clone(observation), ..self }
    }

    /// Sets the node's configuration. Cluster settings override it.
    #[must_use]
    pub fn configured(self, config: Arc<Config>) -> Self {
        Self { config, ..self }
    }

    /// Runs until cancelled.
    pub async fn run(self, cancel: CancellationToken) {
        let mut observer = Observer::new(self.peers.clone(), Arc::clone(&self.config));
        while let Some(catalog) = cancel.run_until_cancelled(self.elected()).await {
            log::info!(leads = true, "placement controller");
            observer.take_over();
            let executor = Executor {
                cluster_id: self.cluster_id.clone(),
                host: Arc::clone(&self.host),
                peers: self.peers.clone(),
                catalog: Arc::clone(&catalog),
                changed: Arc::clone(&self.changed),
            };
            let mut rounds = Rounds::new(executor, Arc::clone(&self.observation));
            tokio::select! {
                biased;
                () = cancel.cancelled() => {}
                () = self.deposed(&catalog) => {}
                () = self.lead(&mut rounds, &mut observer) => {}
            }
            self.observation.store(None);
            rounds.stop().await;
            observer.stop().await;
            log::info!(leads = false, "placement controller");
        }
    }

    /// Returns this node's replica of shard 1, if it leads.
    fn led_catalog(&self) -> Option<Arc<Replica>> {
        self.host.replica(SYSTEM_SHARD).filter(|replica| replica.is_leader())
    }

    async fn elected(&self) -> Arc<Replica> {
        loop {
            if let Some(catalog) = self.led_catalog() {
                return catalog;
            }
            stalls::record(JOB, None::<&str>);
            ticks::sleep(LEADERSHIP_POLL_INTERVAL).await;
        }
    }

    async fn deposed(&self, catalog: &Arc<Replica>) {
        while self.led_catalog().is_some_and(|led| Arc::ptr_eq(&led, catalog)) {
            ticks::sleep(LEADERSHIP_POLL_INTERVAL).await;
        }
    }

    /// Runs rounds until it is dropped.
    async fn lead(&self, rounds: &mut Rounds, observer: &mut Observer) {
        let mut version = self.current.watch();
        loop {
            let begun = Instant::now();
            let round = rounds.run(observer).await;
            stalls::record(JOB, round.as_ref().err());
            let next_round = if round.unwrap_or(true) {
                observer.expect_changes();
                Instant::now() + BUSY_INTERVAL
            } else {
                ticks::deadline(idle_interval(rounds.shards()))
            };
            sleep((begun.elapsed() * DEBOUNCE_FACTOR).min(BUSY_INTERVAL)).await;
            tokio::select! {
                biased;
                Ok(()) = version.changed() => {}
                () = rounds.step_completed() => {}
                () = sleep_until(next_round) => {}
            }
        }
    }
}

fn idle_interval(shards: usize) -> Duration {
    let interval = IDLE_INTERVAL_PER_SHARD.saturating_mul(u32::try_from(shards).unwrap_or(u32::MAX));
    interval.clamp(IDLE_INTERVAL_MIN, IDLE_INTERVAL_MAX)
}
