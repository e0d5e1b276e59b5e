//! The open-loop load: each protocol's requests are due at fixed intervals, whether or not earlier ones have ended.
//!
//! Invariants: every request that was due is counted, so an outage fails as many requests as its length implies; the
//! timeout bounds the requests in flight.
//!
//! Not here: the requests and their checks (grpc, redis, etcd).

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use super::etcd::{self, EtcdRound};
use super::grpc::{self, GrpcRound};
use super::redis::RedisRound;
use super::redis_pool::RedisPool;
use super::round::{Round, Ticket};
use super::tally::Tally;
use crate::clients::secured::load_client;
use crate::cluster::Cluster;

/// Does not divide a minute. Steps are due on whole minutes, and one between two rounds would meet hardly any judged
/// keys.
const ROUND_SECONDS: u32 = 19;

#[derive(Clone, Copy, Debug)]
pub(super) struct Pace {
    /// Requests per second of each protocol.
    pub(super) rate: u32,
    pub(super) timeout: Duration,
}

/// A running load.
pub(super) struct Load {
    pub(super) tally: Arc<Tally>,
    pacer: Pacer,
    pacers: JoinSet<()>,
}

impl Load {
    /// Creates the keyspaces and starts gRPC and Redis. Histories with violations are written to `output`.
    pub(super) async fn start(
        cluster: &Cluster,
        redis_addresses: Vec<String>,
        pace: Pace,
        output: &Path,
    ) -> Result<Self> {
        grpc::prepare(cluster).await?;
        cluster.create_database(0).await?;
        let pool = Arc::new(RedisPool::new(redis_addresses));
        pool.send_until_success(&["GET", "unused"]).await?;
        cluster.voters(3).await?;
        let endpoints = cluster.endpoints();
        let client = load_client(&endpoints).timeout(pace.timeout).connect().await?;
        let output = output.to_owned();

        let pacer =
            Pacer { pace, first_second: 0, seed: kv_tier::seed(), tally: Arc::new(Tally::new()), stop: Arc::default() };
        let mut pacers = JoinSet::new();
        pacers
            .spawn(pacer.clone().run(move |number, tally| GrpcRound::new(number, &client, &endpoints, &output, tally)));
        pacers.spawn(pacer.clone().run(move |number, tally| RedisRound::new(number, Arc::clone(&pool), tally)));
        Ok(Self { tally: Arc::clone(&pacer.tally), pacer, pacers })
    }

    /// Creates the etcd keyspaces, and starts their load with the next second. The nodes must have their ports.
    pub(super) async fn add_etcd(&mut self, cluster: &Cluster) -> Result<()> {
        let stores = etcd::prepare(cluster).await?;
        let endpoints = cluster.endpoints();
        let pacer = Pacer { first_second: self.tally.elapsed().as_secs() + 1, ..self.pacer.clone() };
        self.pacers.spawn(pacer.run(move |number, tally| EtcdRound::new(number, &stores, &endpoints, tally)));
        Ok(())
    }

    /// Stops sending, and waits until the last rounds are judged.
    pub(super) async fn stop(mut self) {
        self.pacer.stop.store(true, Ordering::Relaxed);
        while let Some(ended) = self.pacers.join_next().await {
            self.tally.attempt("the load", ended.map_err(Into::into));
        }
    }
}

#[derive(Clone)]
struct Pacer {
    pace: Pace,
    /// The second of the run in which the first request is due.
    first_second: u64,
    seed: u64,
    tally: Arc<Tally>,
    stop: Arc<AtomicBool>,
}

impl Pacer {
    async fn run<R: Round>(self, new_round: impl Fn(u64, Arc<Tally>) -> R) {
        let round_requests = u64::from(self.pace.rate * ROUND_SECONDS);
        let description = format!("finishing a round of {}", R::PROTOCOL);
        let mut random = StdRng::seed_from_u64(self.seed);
        let mut finishing = JoinSet::new();
        let mut number = 0;
        while !self.stop.load(Ordering::Relaxed) {
            let round = Arc::new(new_round(number / round_requests, Arc::clone(&self.tally)));
            let end = number + round_requests;
            let mut requests = JoinSet::new();
            while number < end && !self.stop.load(Ordering::Relaxed) {
                let due = Duration::from_secs(self.first_second) + Duration::from_secs(number) / self.pace.rate;
                sleep_until(self.tally.began + due).await;
                let deadline = self.tally.began + due + self.pace.timeout;
                let ticket =
                    Ticket { number, percentile: random.random_range(0..100), choice: random.random(), deadline };
                requests.spawn(self.clone().send(Arc::clone(&round), ticket, due));
                number += 1;
            }
            finishing.spawn(finish(round, requests));
            while let Some(ended) = finishing.try_join_next() {
                self.tally.attempt(&description, ended.unwrap_or_else(|panic| Err(panic.into())));
            }
        }
        for finished in finishing.join_all().await {
            self.tally.attempt(&description, finished);
        }
    }

    async fn send<R: Round>(self, round: Arc<R>, ticket: Ticket, due: Duration) {
        let result = if Instant::now() < ticket.deadline {
            // Boxed, so that a finished task holds little memory until its round ends.
            Box::pin(round.request(ticket)).await
        } else {
            Err(anyhow!("the load generator was stalled for the whole timeout"))
        };
        self.tally.request(R::PROTOCOL, due, self.pace.timeout, result);
    }
}

async fn finish<R: Round>(round: Arc<R>, requests: JoinSet<()>) -> Result<()> {
    requests.join_all().await;
    Arc::into_inner(round).context("a request outlived its round")?.finish().await
}
