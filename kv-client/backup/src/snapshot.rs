//! Pins one snapshot across several keyspaces for as long as a backup or an export takes.
//!
//! While a snapshot is pinned, writes must preserve the versions that they replace. A killed process cannot release its
//! pin, so the pin is short, and renewed until the backup is finished. It grows with the backup's age: its expiry would
//! waste more work. Clusters below feature level 8 cannot renew it: there it is pinned once for the estimated duration of
//! the copy, and a slower backup fails.
//!
//! Invariant: a renewal waits neither for the target nor for another keyspace.

use std::convert::Infallible;
use std::future::pending;
use std::time::Duration;

use futures::future::{join_all, try_join_all};
use kv_client::{Client, Error, Keyspace, ServiceError, Snapshot, SnapshotGuard, Timestamp};
use kv_proto::levels::SCHEDULES;
use kv_proto::limits::SNAPSHOT_MS_MAX;
use kv_proto::timestamp::now_ms;
use tokio::time::{Instant, sleep, sleep_until};

use crate::error::{ErrorContext as _, Result};
use crate::keyspaces::catalog;
use crate::listing::{PLAN, file};
use crate::manifest::to_file;
use crate::plan::{Plan, PlannedKeyspace};
use crate::target::Target;

/// The shortest pin. Two thirds of it are left for the retries of a renewal, which is enough for many elections.
pub const PIN_MIN: Duration = Duration::from_secs(30);

/// The longest pin, which a stopped backup also gets for its resumption.
pub const PIN_MAX: Duration = Duration::from_secs(10 * 60);

/// A pin lasts for at least 1/N of the snapshot's age.
const AGE_DIVISOR: u32 = 4;

/// A pin lasts at least N times as long as the last renewal took, since a renewal blocks the keyspace's writes.
const LATENCY_FACTOR: u32 = 30;

/// A renewal is due after 1/N of the pin. A failed one is repeated after half of that time.
const RENEWALS_PER_PIN: u32 = 3;

/// How often the plan's file is updated.
const PLAN_INTERVAL: Duration = Duration::from_secs(3 * 60);

/// The shortest pin that cannot be renewed. Larger backups get the time that copying takes at [`BYTES_PER_SECOND`].
const FIXED_PIN_MS_MIN: u64 = 2 * 60 * 1000;
const BYTES_PER_SECOND: u64 = 20 << 20;

/// The assumed ratio of the data's size to its compressed size on a node's disk.
const COMPRESSION_RATIO: u64 = 5;

/// The pins of a snapshot. Dropping them releases the snapshot, unless a backup can be resumed from it.
#[derive(Debug, Default)]
pub struct SnapshotPins {
    /// One for each keyspace.
    guards: Vec<SnapshotGuard>,
    /// The pins that can be renewed.
    pins: Vec<KeyspacePin>,
    /// The shortest pin that the user has asked for.
    requested: Duration,
}

#[derive(Debug)]
struct KeyspacePin {
    snapshot: Snapshot,
    renew_at: Instant,
}

impl SnapshotPins {
    /// Creates pins that last at least `duration`, within [`PIN_MIN`] and [`PIN_MAX`]. A backup whose process is killed
    /// can be resumed for two thirds of that time or more.
    #[must_use]
    pub fn at_least(duration: Duration) -> Self {
        Self { requested: duration, ..Self::default() }
    }

    fn shortest(&self) -> Duration {
        self.requested.clamp(PIN_MIN, PIN_MAX)
    }

    /// Pins a timestamp at which all keyspaces can be read. Returns it and the value of [`Plan::until_ms`].
    pub(crate) async fn take(
        &mut self,
        client: &Client,
        keyspaces: &[PlannedKeyspace],
        pin_id: u64,
        bytes_per_second: Option<u64>,
    ) -> Result<(Timestamp, u64)> {
        let is_renewable = can_renew(client).await?;
        self.guard(client, keyspaces, pin_id);
        if !is_renewable {
            let bytes = keyspaces.iter().map(|planned| planned.bytes).fold(0, u64::saturating_add);
            let keep_ms = fixed_pin_ms(bytes, bytes_per_second).max(millis(self.shortest()));
            let until_ms = now_ms() + keep_ms;
            return Ok((pin_all(&self.guards, keyspaces, Duration::from_millis(keep_ms)).await?, until_ms));
        }
        let renew_at = Instant::now() + self.shortest() / RENEWALS_PER_PIN;
        let at = pin_all(&self.guards, keyspaces, self.shortest()).await?;
        self.track(at, renew_at);
        Ok((at, latest_expiry_ms()))
    }

    /// Pins a snapshot of one keyspace until these pins are dropped. Needs no permission to read the catalog.
    ///
    /// # Errors
    /// If the cluster does not take the snapshot.
    pub async fn take_one(&mut self, keyspace: &Keyspace, purpose: &'static str) -> kv_client::Result<Timestamp> {
        let guard = keyspace.snapshot_guard(purpose);
        let renew_at = Instant::now() + self.shortest() / RENEWALS_PER_PIN;
        // Renewing a timestamp that is not pinned takes a plain snapshot, but is refused below feature level 8.
        let snapshot = match guard.as_of(Timestamp(1)).renew(self.shortest()).await {
            Err(error) if matches!(error.service(), Some(ServiceError::Refused { .. })) => {
                guard.snapshot().keep(Duration::from_millis(SNAPSHOT_MS_MAX)).await?
            }
            taken => taken.inspect(|snapshot| self.pins.push(KeyspacePin { snapshot: snapshot.clone(), renew_at }))?,
        };
        self.guards.push(guard);
        Ok(snapshot.timestamp())
    }

    /// Takes over the pins of an unfinished backup. They may be about to expire, so their renewal is due.
    pub(crate) async fn resume(&mut self, client: &Client, plan: &Plan) -> Result<()> {
        if can_renew(client).await? {
            self.guard(client, &plan.keyspaces, plan.pin_id.unwrap_or_else(new_pin_id));
            self.mark_resumable();
            self.track(plan.at(), Instant::now());
        }
        Ok(())
    }

    fn guard(&mut self, client: &Client, keyspaces: &[PlannedKeyspace], pin_id: u64) {
        let guards = keyspaces.iter().map(|planned| client.keyspace(&planned.name).snapshot_guard("backup"));
        self.guards = guards.map(|guard| guard.with_pin_id(pin_id)).collect();
    }

    fn track(&mut self, at: Timestamp, renew_at: Instant) {
        self.pins = self.guards.iter().map(|guard| KeyspacePin { snapshot: guard.as_of(at), renew_at }).collect();
    }

    /// Lets the pins outlast this value, because another process may resume the backup.
    pub(crate) fn mark_resumable(&mut self) {
        self.guards.iter_mut().for_each(SnapshotGuard::detach);
    }

    /// Keeps renewing the pins. If the snapshot expires nevertheless, the copy's reads report it.
    pub async fn keep(&mut self) -> Infallible {
        let shortest = self.shortest();
        let renewals = self.pins.iter_mut().map(|KeyspacePin { snapshot, renew_at }| {
            let age = Duration::from_millis(now_ms().saturating_sub(snapshot.timestamp().millis()));
            keep_renewing(renew_at, age, shortest, move |keep| renew(snapshot.clone(), keep))
        });
        join_all(renewals).await;
        pending().await
    }

    /// Like [`SnapshotPins::keep`], and also updates the expiry in the plan's file.
    pub(crate) async fn keep_with_plan(&mut self, target: &Target, mut plan: Plan) -> Infallible {
        let is_renewed = !self.pins.is_empty();
        let update_plan = async {
            loop {
                // Only a resumption and pruning read the stored expiry, so a failed write is ignored.
                if plan.until_ms < now_ms() + millis(PIN_MAX + PLAN_INTERVAL) {
                    plan.until_ms = latest_expiry_ms();
                    let _ = target.write(&file(&plan.id, PLAN), to_file(&plan)).await;
                }
                sleep(PLAN_INTERVAL).await;
            }
        };
        tokio::select! {
            never = self.keep() => never,
            never = update_plan, if is_renewed => never,
        }
    }

    /// Releases the pins of a backup that is finished or cannot be resumed.
    pub(crate) async fn release(&mut self) {
        self.pins.clear();
        join_all(std::mem::take(&mut self.guards).into_iter().map(SnapshotGuard::release)).await;
    }

    /// Keeps the snapshot of a stopped backup for ten minutes, so that the backup can be resumed. If the cluster cannot
    /// be reached, the pins expire as before.
    pub async fn keep_for_resumption(&self) {
        join_all(self.pins.iter().map(|pin| renew(pin.snapshot.clone(), PIN_MAX))).await;
    }
}

/// Returns a random pin id, which is never 0.
pub(crate) fn new_pin_id() -> u64 {
    rand::random::<u64>() | 1
}

/// Returns how long to pin a snapshot that cannot be renewed.
fn fixed_pin_ms(bytes: u64, bytes_per_second: Option<u64>) -> u64 {
    let speed = bytes_per_second.map_or(BYTES_PER_SECOND, |limit| limit.clamp(1, BYTES_PER_SECOND));
    (bytes.saturating_mul(COMPRESSION_RATIO * 1000) / speed).clamp(FIXED_PIN_MS_MIN, SNAPSHOT_MS_MAX)
}

/// Returns a time that no pin outlasts until the plan's file is updated, which may skip one interval.
fn latest_expiry_ms() -> u64 {
    now_ms() + millis(PIN_MAX + 2 * PLAN_INTERVAL)
}

fn millis(duration: Duration) -> u64 {
    duration.as_secs() * 1000
}

async fn can_renew(client: &Client) -> Result<bool> {
    Ok(catalog(&client.admin().latest()).await?.feature_level >= SCHEDULES)
}

async fn pin_all(guards: &[SnapshotGuard], keyspaces: &[PlannedKeyspace], keep: Duration) -> Result<Timestamp> {
    // In sequence, the first pin could expire before the last one is taken on slow disks.
    let pins: Vec<_> =
        guards.iter().zip(keyspaces).map(|(guard, planned)| pin_keyspace(guard, &planned.name, keep)).collect();
    // A keyspace that is pinned at one timestamp can also be read at every later one.
    Ok(try_join_all(pins).await?.into_iter().max().unwrap_or_default())
}

async fn pin_keyspace(guard: &SnapshotGuard, name: &str, keep: Duration) -> Result<Timestamp> {
    let snapshot = guard.snapshot().keep(keep).await;
    Ok(snapshot.doing(|| format!("take a snapshot of keyspace {name}"))?.timestamp())
}

/// Returns whether the pin was renewed, or needs no renewal because its keyspace was deleted.
async fn renew(snapshot: Snapshot, keep: Duration) -> bool {
    let is_gone = |error: Error| matches!(error.service(), Some(ServiceError::KeyspaceNotFound { .. }));
    snapshot.renew(keep).await.err().is_none_or(is_gone)
}

/// Calls `renew` with the length of each pin. `renew_at` lets a later call continue the schedule.
async fn keep_renewing<F: Future<Output = bool>>(
    renew_at: &mut Instant,
    first_age: Duration,
    shortest: Duration,
    mut renew: impl FnMut(Duration) -> F,
) -> Infallible {
    let start = Instant::now();
    let mut latency = Duration::ZERO;
    let mut interval = PIN_MIN / RENEWALS_PER_PIN;
    loop {
        sleep_until(*renew_at).await;
        let sent = Instant::now();
        let age = first_age + (sent - start);
        let keep = (age / AGE_DIVISOR).max(latency * LATENCY_FACTOR).clamp(shortest, PIN_MAX);
        if renew(keep).await {
            interval = keep / RENEWALS_PER_PIN;
            *renew_at = sent + interval;
        } else {
            *renew_at = Instant::now() + interval / 2;
        }
        latency = sent.elapsed();
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use tokio::time::timeout;

    use super::*;

    #[test]
    fn a_pin_that_cannot_be_renewed_lasts_as_long_as_copying_takes() {
        let minutes = |bytes, limit| fixed_pin_ms(bytes, limit) / 60_000;
        assert_eq!([0, 4 << 30, 1 << 40].map(|bytes| minutes(bytes, None)), [2, 17, 60]);
        assert_eq!(minutes(1 << 20, Some(10_000)), 8);
    }

    /// Renews a pin during a backup of `seconds`, and asserts that it never expires. Each attempt takes `latency_ms`, and
    /// fails if it ends in a second of `outage`. Returns the seconds for which the pin outlasts the backup.
    async fn seconds_left(seconds: u64, latency_ms: u64, outage: std::ops::Range<u64>) -> u64 {
        let start = Instant::now();
        let (expiry, outage) = (&Cell::new(start + PIN_MIN), &outage);
        let renew = |keep: Duration| async move {
            sleep(Duration::from_millis(latency_ms)).await;
            assert!(Instant::now() < expiry.get(), "the pin expired within {:?}", start.elapsed());
            let is_renewed = !outage.contains(&start.elapsed().as_secs());
            if is_renewed {
                expiry.set(expiry.get().max(Instant::now() + keep));
            }
            is_renewed
        };
        let mut renew_at = start + PIN_MIN / RENEWALS_PER_PIN;
        timeout(Duration::from_secs(seconds), keep_renewing(&mut renew_at, Duration::ZERO, PIN_MIN, renew))
            .await
            .unwrap_err();
        (expiry.get() - Instant::now()).as_secs()
    }

    #[tokio::test(start_paused = true)]
    async fn a_pin_outlasts_its_backup_by_half_a_minute_or_a_quarter_of_the_duration() {
        for (seconds, left_max) in [(1, 30), (95, 30), (600, 150), (36_000, 600)] {
            let left = seconds_left(seconds, 10, 0..0).await;
            assert!((left_max / 2..=left_max).contains(&left), "{left} s after a backup of {seconds} s");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn every_renewal_lasts_as_long_as_the_user_has_asked() {
        let shortest = SnapshotPins::at_least(Duration::from_secs(300)).shortest();
        let (mut renew_at, mut renewals) = (Instant::now(), Vec::new());
        let renew = |keep| {
            renewals.push(keep);
            std::future::ready(true)
        };
        let renewing = keep_renewing(&mut renew_at, Duration::ZERO, shortest, renew);
        timeout(Duration::from_secs(250), renewing).await.unwrap_err();
        assert_eq!(renewals, [Duration::from_secs(300); 3]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_pin_survives_outages_and_slow_renewals() {
        for first in 0..60 {
            for latency_ms in [10, 2000, 5000] {
                assert!(seconds_left(120, latency_ms, first..first + 10).await > 0);
            }
        }
        assert!(seconds_left(4000, 10, 3000..3280).await > 0, "an old backup has more time");
        assert!(seconds_left(60, 9000, 0..0).await > PIN_MIN.as_secs(), "slow renewals are rare");
    }
}
