//! Derives a node's write rates from its backlog of flushes and compactions. Pure.
//!
//! The rate is the headroom below a limit, spread over three times the duration of a recent flush or compaction. For
//! example, with 30 of 48 level-0 files of 6 MiB and compactions that take 12 s, it is 18 × 6 MiB / 36 s = 3 MiB/s. The
//! rate thus follows the speed of the machine without a setting. It falls as the backlog grows, so the limit holds even
//! though every leader uses the whole rate.
//!
//! Not here: RocksDB's own limits, which are a backstop beyond these (`data_engine::options`).

use std::num::NonZeroU64;
use std::time::{Duration, Instant};

use super::WriteRates;

/// The lowest rate, which keeps small writers and deletions going.
const RATE_MIN: u64 = if cfg!(feature = "sim") { 4 << 10 } else { 64 << 10 };

/// Bulk writes get at least 1/N of the regular rate, so that they always finish.
const BULK_SHARE_DIVISOR: u64 = 8;

/// The headroom is spread over this many cycles of the background work.
const HORIZON_CYCLES: u32 = 3;

/// How long flushes and compactions keep their normal priority after the backlog is gone.
const URGENT_FOR: Duration = Duration::from_secs(10);

/// The factor by which pending compaction bytes exceed the writes that caused them, in a tree of several levels.
const DEBT_AMPLIFICATION: u64 = 32;

/// The thresholds of one kind of backlog, in its own unit.
#[derive(Debug)]
pub(crate) struct Limits {
    /// Below this no background work is due.
    idle_below: u64,
    /// From this on, background work is urgent and bulk writes are paced.
    bulk_from: u64,
    /// From this on, regular writes are paced.
    regular_from: u64,
    /// The backlog at which bulk writes have no headroom left.
    bulk_max: u64,
    /// The backlog at which regular writes have no headroom left.
    regular_max: u64,
    /// From this on, the node refuses large appends as a follower.
    pub(crate) refuse_from: u64,
    /// The bounds on the duration of a cycle.
    cycle_min: Duration,
    cycle_max: Duration,
}

/// Memtables that wait for a flush.
pub(crate) const MEMTABLES: Limits = Limits {
    idle_below: 1,
    bulk_from: 2,
    regular_from: 2,
    bulk_max: 3,
    regular_max: 4,
    refuse_from: 5,
    cycle_min: Duration::from_millis(100),
    cycle_max: Duration::MAX,
};

/// Files in level 0.
pub(crate) const LEVEL0_FILES: Limits = Limits {
    idle_below: 8,
    bulk_from: 14,
    regular_from: 20,
    bulk_max: 32,
    regular_max: 48,
    refuse_from: 64,
    cycle_min: Duration::from_secs(1),
    cycle_max: Duration::MAX,
};

/// Gibibytes of pending compactions. They fall gradually, so their cycle is fixed.
pub(crate) const DEBT_GIBIBYTES: Limits = Limits {
    idle_below: 1,
    bulk_from: 24,
    regular_from: 32,
    bulk_max: 64,
    regular_max: 96,
    refuse_from: 112,
    cycle_min: Duration::from_secs(20),
    cycle_max: Duration::from_secs(20),
};

/// The work that a node's storage has yet to do, in the column family that has the most.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Backlog {
    pub(crate) memtables: u64,
    pub(crate) level0_files: u64,
    pub(crate) debt_bytes: u64,
}

impl Backlog {
    /// Returns whether bulk writes are paced, so that no optional work should be added.
    pub(crate) fn is_behind(self) -> bool {
        self.memtables >= MEMTABLES.bulk_from
            || self.level0_files >= LEVEL0_FILES.bulk_from
            || self.debt_bytes >> 30 >= DEBT_GIBIBYTES.bulk_from
    }
}

/// The background work that needs the priority of requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Urgency {
    #[default]
    None,
    /// Flushes have fallen behind, and the writes that caused it go on. Level 0 still has room.
    Flushes,
    /// Compactions are behind. Flushes must not wait for them.
    All,
}

/// What a backlog demands of a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Pressure {
    pub(crate) rates: WriteRates,
    pub(crate) urgency: Urgency,
    /// The bytes that the node may still accept as a follower, whose leaders may follow a faster quorum. `None` is
    /// unlimited.
    pub(crate) append_bytes_max: Option<u64>,
}

/// One kind of backlog over time. It rises with writes, and falls at the end of each flush or compaction.
struct Sawtooth {
    limits: &'static Limits,
    /// The bytes of writes that add one unit.
    unit_bytes: u64,
    level: u64,
    cycle_start: Instant,
    last_cycle: Duration,
}

impl Sawtooth {
    fn update(&mut self, level: u64, unit_bytes: u64, now: Instant) {
        self.unit_bytes = unit_bytes;
        let previous = std::mem::replace(&mut self.level, level);
        if level < previous && level <= previous - previous / 4 {
            self.last_cycle = now.saturating_duration_since(self.cycle_start);
            self.cycle_start = now;
        } else if previous < self.limits.idle_below {
            self.cycle_start = now;
        }
    }

    fn is_behind(&self) -> bool {
        self.level >= self.limits.bulk_from
    }

    /// Returns the rate that is left below `max`, or `None` while the backlog is below `from`.
    fn rate(&self, from: u64, max: u64, now: Instant) -> Option<u64> {
        let cycle = self.last_cycle.max(now.saturating_duration_since(self.cycle_start));
        let horizon = cycle.clamp(self.limits.cycle_min, self.limits.cycle_max) * HORIZON_CYCLES;
        let headroom = u128::from(max.saturating_sub(self.level)) * u128::from(self.unit_bytes);
        (self.level >= from).then(|| u64::try_from(headroom * 1000 / horizon.as_millis()).unwrap_or(u64::MAX))
    }
}

/// Turns successive measurements of the backlog into write rates.
pub(crate) struct RateController {
    backlogs: [Sawtooth; 3],
    flushes_urgent_until: Instant,
    all_urgent_until: Instant,
}

impl RateController {
    pub(crate) fn new(now: Instant) -> Self {
        let sawtooth =
            |limits| Sawtooth { limits, unit_bytes: 0, level: 0, cycle_start: now, last_cycle: Duration::ZERO };
        let backlogs = [&MEMTABLES, &LEVEL0_FILES, &DEBT_GIBIBYTES].map(sawtooth);
        Self { backlogs, flushes_urgent_until: now, all_urgent_until: now }
    }

    /// `flush_bytes` is the amount of writes that one flush currently holds.
    pub(crate) fn update(&mut self, backlog: Backlog, flush_bytes: u64, now: Instant) -> Pressure {
        let levels = [
            (backlog.memtables, flush_bytes),
            (backlog.level0_files, flush_bytes),
            (backlog.debt_bytes >> 30, (1 << 30) / DEBT_AMPLIFICATION),
        ];
        for (sawtooth, (level, unit_bytes)) in self.backlogs.iter_mut().zip(levels) {
            sawtooth.update(level, unit_bytes, now);
        }
        let urgency = self.update_urgency(now);
        let backlogs = self.backlogs.iter();
        let regular = backlogs.clone().filter_map(|of| of.rate(of.limits.regular_from, of.limits.regular_max, now));
        let regular = regular.min();
        let spare = backlogs.clone().filter_map(|of| of.rate(of.limits.bulk_from, of.limits.bulk_max, now)).min();
        let bulk = spare.map(|spare| spare.max(regular.unwrap_or(0) / BULK_SHARE_DIVISOR));
        let behind = backlogs.filter(|of| of.is_behind());
        let at_least_min = |rate: Option<u64>| NonZeroU64::new(rate?.max(RATE_MIN));
        Pressure {
            rates: WriteRates { regular: at_least_min(regular), bulk: at_least_min(bulk) },
            urgency,
            append_bytes_max: behind.map(|of| of.limits.refuse_from.saturating_sub(of.level) * of.unit_bytes).min(),
        }
    }

    fn update_urgency(&mut self, now: Instant) -> Urgency {
        let [memtables, level0, debt] = &self.backlogs;
        // Urgent flushes keep up only because of their priority. Without it, the next one would fall behind again, and
        // its duration would set a rate far below the node's speed.
        if memtables.is_behind() || (memtables.level > 0 && now < self.flushes_urgent_until) {
            self.flushes_urgent_until = now + URGENT_FOR;
        }
        if level0.is_behind() || debt.is_behind() {
            self.all_urgent_until = now + URGENT_FOR;
        }
        if now < self.all_urgent_until {
            Urgency::All
        } else if now < self.flushes_urgent_until {
            Urgency::Flushes
        } else {
            Urgency::None
        }
    }

    /// Returns whether background work is due, so that the backlog can change without writes.
    pub(crate) fn is_busy(&self) -> bool {
        self.backlogs.iter().any(|of| of.level >= of.limits.idle_below)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::flow::WriteClass;

    const MIB: u64 = 1 << 20;
    const MEMTABLE_BYTES: u64 = 6 * MIB;
    const STEP: Duration = Duration::from_millis(100);

    fn files(level0_files: u64) -> Backlog {
        Backlog { level0_files, ..Backlog::default() }
    }

    #[test]
    fn smaller_flushes_leave_less_room_for_writes() {
        let now = Instant::now();
        let mut resized = RateController::new(now);
        let before = resized.update(files(30), 8 * MEMTABLE_BYTES, now);
        let after = resized.update(files(30), MEMTABLE_BYTES, now);
        assert_ne!(after, before);
        assert_eq!(after, RateController::new(now).update(files(30), MEMTABLE_BYTES, now));
    }

    /// Models level 0 for an hour. Each compaction takes all files, and also rewrites a base level of 256 MiB. Returns
    /// the most files, and the share of the time in which a compaction ran.
    fn simulate(class: WriteClass, leaders: u64, compaction_rate: u64) -> (u64, f64) {
        let mut now = Instant::now();
        let mut controller = RateController::new(now);
        let (mut level0_bytes, mut most_files, mut busy_steps) = (0, 0, 0_u32);
        let mut compaction: Option<(u64, u64)> = None;
        for _ in 0..36_000 {
            now += STEP;
            let count = level0_bytes / MEMTABLE_BYTES;
            most_files = most_files.max(count);
            let rate = controller.update(files(count), MEMTABLE_BYTES, now).rates.of(class);
            level0_bytes += rate.map_or(u64::MAX, |rate| rate.get() * leaders).min(200 * MIB) / 10;
            compaction = match compaction {
                None => (count >= 8).then_some((count * MEMTABLE_BYTES, count * MEMTABLE_BYTES + 256 * MIB)),
                Some((input, 0)) => {
                    level0_bytes -= input;
                    None
                }
                Some((input, left)) => Some((input, left.saturating_sub(compaction_rate / 10))),
            };
            busy_steps += u32::from(compaction.is_some());
        }
        (most_files, f64::from(busy_steps) / 36_000.0)
    }

    #[test]
    fn the_backlog_stays_bounded_and_compaction_stays_busy_at_any_speed() {
        for class in [WriteClass::Regular, WriteClass::Bulk] {
            for (leaders, compaction_rate) in [(1, 2), (1, 20), (1, 100), (3, 2), (3, 20), (3, 100), (20, 20)] {
                let (most_files, busy) = simulate(class, leaders, compaction_rate * MIB);
                let case = format!("{class:?}, {leaders} leaders, {compaction_rate} MiB/s: {most_files} files, {busy}");
                assert!(most_files < LEVEL0_FILES.refuse_from && busy > 0.9, "{case}");
            }
        }
    }

    #[test]
    fn the_rate_is_the_headroom_over_three_compactions() {
        let start = Instant::now();
        let mut controller = RateController::new(start);
        assert_eq!(controller.update(files(13), MEMTABLE_BYTES, start), Pressure::default());
        let rates = controller.update(files(30), MEMTABLE_BYTES, start + Duration::from_secs(12)).rates;
        assert_eq!(rates.to_wire(), [3 * MIB, 3 * MIB / BULK_SHARE_DIVISOR]);
    }

    #[test]
    fn bulk_writes_are_paced_first_and_no_rate_falls_to_zero() {
        let now = Instant::now();
        let pressure = |backlog| RateController::new(now).update(backlog, MEMTABLE_BYTES, now);
        let early = pressure(files(LEVEL0_FILES.bulk_from));
        assert!(early.rates.bulk.is_some() && early.rates.regular.is_none() && early.urgency == Urgency::All);
        let memtables = Backlog { memtables: MEMTABLES.refuse_from, ..Backlog::default() };
        let debt = Backlog { debt_bytes: DEBT_GIBIBYTES.refuse_from << 30, ..Backlog::default() };
        for backlog in [files(LEVEL0_FILES.refuse_from), memtables, debt] {
            let pressure = pressure(backlog);
            assert_eq!((pressure.rates.to_wire(), pressure.append_bytes_max), ([RATE_MIN; 2], Some(0)), "{backlog:?}");
        }
    }

    #[test]
    fn background_work_stays_urgent_for_a_while_after_pacing_ends() {
        let start = Instant::now();
        let mut controller = RateController::new(start);
        controller.update(files(30), MEMTABLE_BYTES, start);
        assert!(controller.is_busy());
        assert_eq!(
            controller.update(files(0), MEMTABLE_BYTES, start + STEP),
            Pressure { urgency: Urgency::All, ..Pressure::default() }
        );
        assert_eq!(controller.update(files(0), MEMTABLE_BYTES, start + URGENT_FOR), Pressure::default());
        assert!(!controller.is_busy());
    }

    #[test]
    fn flushes_that_fell_behind_stay_urgent_while_further_flushes_follow() {
        let start = Instant::now();
        let mut controller = RateController::new(start);
        let mut urgency = |second: u64, memtables| {
            let backlog = Backlog { memtables, ..files(LEVEL0_FILES.bulk_from - 1) };
            controller.update(backlog, MEMTABLE_BYTES, start + Duration::from_secs(second)).urgency
        };
        assert_eq!([urgency(0, 1), urgency(1, 2)], [Urgency::None, Urgency::Flushes]);
        assert!((2..=60).all(|second| urgency(second, u64::from(second % 5 == 0)) == Urgency::Flushes));
        assert_eq!([urgency(69, 0), urgency(70, 0), urgency(90, 1)], [Urgency::Flushes, Urgency::None, Urgency::None]);
    }
}
