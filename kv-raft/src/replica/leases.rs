//! Leases that were not renewed in time, and keys that lived as long as them: the leader has them deleted through the log.
//!
//! A lease's time is that of the shard's session clock, which an entry moves by ten seconds at most. So an outage ends no lease whose owner comes back, nor does
//! a new leader give anybody much more time: only enough to be renewed. While there are leases the leader sees to it that entries come often enough.
//!
//! Invariants: a lease ends only by an entry of the log that comes after all renewals which the shard has taken.
//!
//! Not here: which keys those are (data engine, leased); whether a lease of another shard has ended (kv-node, serve).

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use kv_proto::ids::LeaseId;
use kv_proto::levels::LEASES;
use kv_proto::timestamp::Timestamp;

use super::{ProposeError, Replica};
use crate::blocking::spawn_blocking;
use crate::command::{LEASED, Operation};

/// While there are leases an entry comes after so many milliseconds: the session clock does not count more than ten seconds.
const TICK_MS: u64 = 8_000;

/// A new leader ends no lease before this: owners may not have reached anybody for a while.
const RENEWED_WITHIN: Duration = Duration::from_secs(5);

impl Replica {
    /// Begins to end leases whose time is over, if this replica leads and there are any.
    pub(super) fn consider_leases(&self, now: Timestamp) {
        if !self.is_leader() || self.context.data.level() < LEASES {
            self.leased.forget();
            return;
        }
        if self.leased.is_known() && !self.is_due(now) || self.ends_leases.swap(true, Ordering::AcqRel) {
            return;
        }
        if let Some(replica) = self.arc() {
            self.tasks.spawn(replica.end_leases());
        }
    }

    /// Whether a lease has ended, or its clock would stand still.
    fn is_due(&self, now: Timestamp) -> bool {
        let clock = || self.view().map(|view| view.session_clock());
        self.leased.has_leases()
            && clock().is_ok_and(|clock| {
                let is_over = || self.has_led_long() && !self.leased.ended(clock.at(now).0).is_empty();
                // Also after an entry of a leader whose clock was ahead.
                now.millis().abs_diff(clock.last_stamp()) >= TICK_MS || is_over()
            })
    }

    /// Whoever lost a leader, or all of them, has had time to renew its leases.
    fn has_led_long(&self) -> bool {
        self.led_since.lock().is_some_and(|since| since.elapsed() >= RENEWED_WITHIN)
    }

    /// What is left of a lease that ends when the session clock shows this, in milliseconds.
    #[must_use]
    pub fn lease_left(&self, until: u64) -> u64 {
        let now = Timestamp::from_millis(self.context.clock.millis().unwrap_or(0));
        self.view().map_or(0, |view| until.saturating_sub(view.session_clock().at(now).0))
    }

    async fn end_leases(self: Arc<Self>) {
        let ended = self.stopping.run_until_cancelled(self.end_some()).await;
        tracing::debug!(shard = %self.shard, ?ended, "leases were looked after");
        if !matches!(ended, Some(Ok(()))) {
            self.leased.forget();
        }
        self.ends_leases.store(false, Ordering::Release);
    }

    async fn end_some(&self) -> Result<(), ProposeError> {
        let view = || self.view().map_err(|_| ProposeError::Stopped);
        if !self.leased.is_known() {
            *self.led_since.lock() = Some(Instant::now());
            self.leased.begin();
            let view = view()?;
            let Ok(Ok(found)) = spawn_blocking(move || view.leased()).await else { return Err(ProposeError::Stopped) };
            self.leased.found(found);
            return Ok(());
        }
        self.propose_nothing().await?;
        if !self.has_led_long() {
            return Ok(());
        }
        let ended = self.leased.ended(view()?.session_clock().now().0);
        // Those that were renewed meanwhile, or that a transaction goes by, stay as they are.
        let operations: Vec<_> = ended.iter().map(|key| Operation::Collect { key, expired: LEASED }).collect();
        self.collect(&operations).await
    }

    /// Leases that something in this shard lives as long as, if this replica leads it.
    #[must_use]
    pub fn keeping_leases(&self) -> Vec<LeaseId> {
        if self.is_leader() { self.leased.keeping() } else { Vec::new() }
    }

    /// Has everything deleted here that lived as long as a lease which has ended.
    pub async fn release(&self, lease: LeaseId) -> Result<(), ProposeError> {
        let kept = self.leased.kept(lease);
        let operations: Vec<_> = kept.iter().map(|key| Operation::Release { key, lease }).collect();
        self.collect(&operations).await
    }
}
