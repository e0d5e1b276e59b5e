//! Runs the workers of `kv_workloads::redis_jobs` on simulated connections.

use kv_checkers::objects::Timed;
use kv_proto::levels::REDIS_FENCES;
use kv_resp::Reply;
use kv_workloads::context::Context;
use kv_workloads::redis_jobs::{RedisConnection, Worker};

use super::client::LONG_TIMEOUT;
use super::connection::Connection;
use crate::world::World;

impl RedisConnection for Connection {
    async fn request(&mut self, commands: &[&str]) -> Option<Reply> {
        self.send(commands).await.ok()
    }
}

/// Works until the load is over, and returns the jobs that were taken.
pub(super) async fn work(context: &Context, world: &World, process: u64) -> Vec<Timed<u64>> {
    let connections = [(); 2].map(|()| Connection::new(world, 0, LONG_TIMEOUT));
    let mut worker = Worker::new(process, connections, context.rng(process));
    let mut pauses = world.plan.rng(&format!("redis/jobs/{process}"));
    let mut taken = Vec::new();
    while context.pace(&mut pauses).await {
        // A node below this level has no versions for absent keys.
        if context.has_level(REDIS_FENCES)
            && world.running().iter().all(|node| node.host.context().level() >= REDIS_FENCES)
        {
            taken.extend(worker.step(|| context.now()).await);
        }
    }
    taken
}
