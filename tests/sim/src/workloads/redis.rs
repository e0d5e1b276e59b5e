//! Redis clients: strings, collections, MULTI/EXEC, WATCH and staged writes on registers, a counter and a queue, and
//! workers that take jobs from keys that come and go.
//!
//! Half of the seeds also back the database up and restore it as another. The restored registers and counter are judged
//! as reads that lasted as long as the backup, so they must be whole and hold every write acknowledged before it.
//!
//! Not here: scripts, blocking commands, channels and the cluster port, which only tests with real processes cover.

mod jobs;
mod client;
mod registers;
mod connection;

use anyhow::Result;
use futures::future::{join_all, join3};
use kv_checkers::history::History;
use kv_checkers::linearizability;
use kv_checkers::objects::{self, answered, counter, queue};
use kv_checkers::statistics::Statistics;
use kv_proto::levels::REDIS;
use kv_workloads::context::{Context, Judgement};

pub(super) use self::client::LONG_TIMEOUT;
use self::client::{Client, Histories};
use super::backup_operator::BackupOperator;
use crate::plan::Plan;
use crate::world::World;

const CLIENTS: u64 = 3;

/// The processes that take jobs. Lower numbers belong to the clients and the final readers.
const WORKERS: [u64; 2] = [CLIENTS + 2, CLIENTS + 3];

/// The name of the optional part that backs up a database and restores it.
pub(super) const BACKUP: &str = "redis/backup";

pub(super) fn draws_backup(plan: &Plan) -> bool {
    plan.draws(BACKUP, 0.5)
}

pub(super) async fn run(context: Context, world: World) -> Result<Judgement> {
    context.await_level(REDIS).await;
    let load = join_all((0..CLIENTS).map(|process| Client::new(&context, &world, process, 0).run()));
    let workers = join_all(WORKERS.map(|process| jobs::work(&context, &world, process)));
    let (mut histories, taken, restored) = join3(load, workers, read_backup(&context, &world)).await;
    let restored = restored?;
    let restores = usize::from(restored.is_some());
    histories.extend(restored);
    context.healed().await;
    let mut last = Client::new(&context, &world, CLIENTS, 0);
    last.read_all().await;
    last.drain().await;
    histories.push(last.into_histories());
    let mut judgement = judge(&histories);
    let taken = taken.concat();
    judgement.violations.extend(objects::jobs::judge(&taken));
    judgement.checkers.insert("redis_jobs", taken.len());
    judgement.checkers.insert("restored_redis", restores);
    Ok(judgement)
}

/// Returns the reads of the restored database, with the times of the backup.
async fn read_backup(context: &Context, world: &World) -> Result<Option<Histories>> {
    if !draws_backup(&world.plan) {
        return Ok(None);
    }
    // The first command creates the database if it has one shard.
    Client::new(context, world, CLIENTS + 1, 0).read_all().await;
    let Some(backup) = BackupOperator::new(context, world, "redis0")?.back_up_and_restore("redis1").await? else {
        return Ok(None);
    };
    let mut reader = Client::new(context, world, CLIENTS + 1, 1);
    reader.read_all().await;
    let mut reads = reader.into_histories();
    for read in &mut reads.registers {
        read.invoke = backup.invoke;
        read.complete = Some(backup.complete);
    }
    for read in &mut reads.counter {
        read.invoke = backup.invoke;
        read.complete = backup.complete;
    }
    Ok(Some(reads))
}

fn judge(clients: &[Histories]) -> Judgement {
    let operations = clients.iter().flat_map(|client| client.registers.clone()).collect();
    let registers = History { operations, ..History::default() };
    let counter: Vec<_> = clients.iter().flat_map(|client| client.counter.clone()).collect();
    let queue: Vec<_> = clients.iter().flat_map(|client| client.queue.clone()).collect();
    let mut violations: Vec<_> =
        linearizability::check(&registers).violations.iter().map(ToString::to_string).collect();
    violations.extend(counter::judge(&counter).iter().map(|why| format!("counter: {why}")));
    violations.extend(queue::judge(&queue).iter().map(|why| format!("queue: {why}")));
    let operations = Statistics::of(&registers).checked + answered(&counter) + answered(&queue);
    Judgement { operations, violations, ..Judgement::default() }
}
