//! Measures rates while every disk read is delayed: YCSB's workloads, and the operations that read their key.
//!
//! Invariants: at the published size, a server whose gets never waited for the disk is an error, because the delay then
//! missed its reads.
//!
//! Not here: the workloads' mixes (`kv_load`), loading the keys (node).

use std::time::Duration;

use anyhow::{Result, ensure};
use kv_load::{Chooser, Distribution, Kind, Mix, Plan, Target, Workload};
use kv_tests::faults::bad_disk::BadDisk;

use super::node::Node;
use super::targets::{RespTarget, Write};
use super::{CALLERS, DEFAULT_KEYS, KVROCKS};
use crate::conditions::settle;
use crate::flushes;
use crate::measurements::footprint::high_water_mib;
use crate::measurements::redis::servers::Servers;
use crate::measurements::versus::{print_sample, turns};
use crate::results::{KV, Results, WHOLE_RUN};
use crate::rounds::Rounds;
use crate::sample::Sample;

/// In the order that YCSB recommends, which leaves the inserts to the end.
const YCSB: [(&str, Workload); 6] = [
    ("YCSB A", Workload::YcsbA),
    ("YCSB B", Workload::YcsbB),
    ("YCSB C", Workload::YcsbC),
    ("YCSB F", Workload::YcsbF),
    ("YCSB D", Workload::YcsbD),
    ("YCSB E", Workload::YcsbE),
];
/// The mean length of YCSB's scans.
const SCAN_KEYS: usize = 50;
/// The system that is kv's Redis port.
const KV_REDIS: &str = "kv redis";
/// The load under which each single operation is a system.
const SLOW_DISK: &str = "slow disk";
/// Outlasts the start and the end of a round.
const PIN_MARGIN: Duration = Duration::from_secs(60);

/// The servers under test, which share one slow disk. Only one of them gets load at a time.
pub(super) struct Systems<'a> {
    /// Has a range keyspace, and gets gRPC requests.
    pub(super) native: &'a Node,
    pub(super) redis: &'a Node,
    pub(super) kvrocks: Option<&'a Servers>,
    pub(super) disk: &'a BadDisk,
}

/// A system's turn in a round of YCSB.
struct Contender<'a> {
    name: &'static str,
    /// `None` for gRPC.
    resp_address: Option<&'a str>,
    pids: Vec<u32>,
    /// Its keys, including the inserted ones.
    keys: u64,
}

impl Systems<'_> {
    /// Runs all rounds of one workload before the next. The systems alternate within them.
    pub(super) async fn ycsb(&self, base: &Plan, rounds: Rounds) -> Result<Results> {
        let contender = |name, resp_address, pids| Contender { name, resp_address, pids, keys: base.keys };
        let mut contenders = vec![
            contender(KV, None, self.native.pids()),
            contender(KV_REDIS, Some(self.redis.redis_address()?), self.redis.pids()),
        ];
        contenders.extend(self.kvrocks.map(|server| contender(KVROCKS, Some(server.address()), server.pids())));
        let chooser = Chooser::new(Distribution::Zipfian, base.keys);
        let mut results = Results::default();
        // Fills the caches, which are empty at first.
        for contender in &mut contenders {
            let plan = Plan { chooser: chooser.clone(), ..plan(base, Workload::YcsbC, rounds, u64::from(u32::MAX)) };
            self.turn(contender, "warm-up", plan, &mut Results::default()).await?;
        }
        for (number, (load, workload)) in (0..).zip(YCSB) {
            for round in 0..rounds.count {
                // With the seed of an earlier round, a workload would find that round's keys in the caches.
                let plan =
                    Plan { chooser: chooser.clone(), ..plan(base, workload, rounds, number * rounds.count + round) };
                for contender in turns(&mut contenders, round) {
                    // kv's Redis port orders keys by their hash slots.
                    if workload != Workload::YcsbE || contender.name != KV_REDIS {
                        self.turn(contender, load, plan.clone(), &mut results).await?;
                    }
                }
            }
        }
        for Contender { name, pids, .. } in contenders {
            let reads = results.rounds("YCSB C", "disk reads", name);
            let is_delayed = base.keys < DEFAULT_KEYS || reads.iter().any(|reads| *reads > 0.0);
            ensure!(is_delayed, "no read of {name} was delayed: it must read its files with the C library's pread");
            results.of(WHOLE_RUN, name).add_all("peak memory", "MiB", pids.into_iter().filter_map(high_water_mib));
        }
        Ok(results)
    }

    async fn turn(&self, contender: &mut Contender<'_>, load: &str, plan: Plan, results: &mut Results) -> Result<()> {
        let Contender { name, resp_address, ref pids, keys } = *contender;
        let plan = Plan { keys, ..plan };
        let round = Round { load, system: name, plan, pids, disk: self.disk };
        contender.keys = match resp_address {
            Some(address) => round.run(&RespTarget::for_callers(address, CALLERS).await?, results).await?,
            None => round.run(&[self.native.target()], results).await?,
        };
        Ok(())
    }

    /// Measures single operations on uniformly random keys of kv. Deletions come last, because they thin out the keys.
    pub(super) async fn operations(&self, base: &Plan, rounds: Rounds) -> Result<Results> {
        let (keyspace, native, redis) = (&self.native.keyspace, self.native.pids(), self.redis.pids());
        let mut seeds = YCSB.len() as u64 * rounds.count..;
        let mut round = |system, workload, pids| {
            let plan = plan(base, workload, rounds, seeds.next().unwrap_or_default());
            Round { load: SLOW_DISK, system, plan, pids, disk: self.disk }
        };
        let mut measured = Results::default();
        let results = &mut measured;
        let connections = RespTarget::for_callers(self.redis.redis_address()?, CALLERS).await?;
        for _ in 0..rounds.count {
            round("get", Workload::Get, &native).run(&[self.native.target()], results).await?;
            round("Redis GET", Workload::Get, &redis).run(&connections, results).await?;
            round("put with a TTL", Workload::Put, &native)
                .run(&[Write::PutWithTtl(keyspace.clone())], results)
                .await?;
        }
        for _ in 0..rounds.count {
            let snapshot = keyspace.snapshot().keep(rounds.warm_up + rounds.duration + PIN_MARGIN).await?;
            round("put during a backup", Workload::Put, &native).run(&[self.native.target()], results).await?;
            snapshot.release().await?;
        }
        for _ in 0..rounds.count {
            round("delete", Workload::Put, &native).run(&[Write::Delete(keyspace.clone())], results).await?;
        }
        Ok(measured)
    }
}

/// One round of a load on one server.
struct Round<'a> {
    load: &'a str,
    system: &'a str,
    plan: Plan,
    pids: &'a [u32],
    disk: &'a BadDisk,
}

impl Round<'_> {
    /// Adds the round's rows. Returns the number of keys afterwards.
    async fn run<T: Target>(self, targets: &[T], results: &mut Results) -> Result<u64> {
        let Self { load, system, plan, pids, disk } = self;
        settle().await?;
        let (warm_up, duration) = (plan.warm_up, plan.duration);
        let reads = async {
            tokio::time::sleep(warm_up).await;
            let before = disk.hits()?;
            tokio::time::sleep(duration).await;
            anyhow::Ok(f64::from(disk.hits()?.wrapping_sub(before)) / duration.as_secs_f64())
        };
        let writes = plan.mix.has(Kind::Put) || plan.mix.has(Kind::Insert) || plan.mix.has(Kind::ReadModifyWrite);
        let flushed = flushes::observe(pids, writes, warm_up, duration);
        let (report, reads, flushed_mib) = tokio::join!(kv_load::run(plan, targets, pids, |_, _| ()), reads, flushed);
        let report = report?;
        let sample = Sample { flushed_mib, ..print_sample(system, load, &report) };
        sample.record(results.of(load, system));
        results.of(load, system).add("disk reads", "", reads? / sample.per_second);
        Ok(report.keys)
    }
}

/// Each `seed` draws other keys.
fn plan(base: &Plan, workload: Workload, rounds: Rounds, seed: u64) -> Plan {
    Plan {
        mix: Mix::of(workload, 0),
        latest: workload.reads_latest(),
        page: SCAN_KEYS,
        warm_up: rounds.warm_up,
        duration: rounds.duration,
        seed: 1_000_000 * seed,
        ..base.clone()
    }
}
