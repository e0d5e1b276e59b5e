//! Runs the workers of `kv_workloads::redis_jobs` in a storm.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use kv_resp::Reply;
use kv_workloads::redis_jobs::{RedisConnection, Worker};
use kv_workloads::resp;
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use super::{CLIENT_TIMEOUT, Observations, now};

const STEP_INTERVAL: Duration = Duration::from_millis(20);

/// A connection to a random node, or to the node that the last reply redirected to.
struct Connection {
    addresses: Vec<String>,
    redirect: Option<String>,
    stream: Option<TcpStream>,
    random: StdRng,
}

impl RedisConnection for Connection {
    async fn request(&mut self, commands: &[&str]) -> Option<Reply> {
        let mut stream = match self.stream.take() {
            Some(stream) => stream,
            None => {
                let address = self.redirect.take().or_else(|| self.addresses.choose(&mut self.random).cloned())?;
                timeout(CLIENT_TIMEOUT, TcpStream::connect(address)).await.ok()?.ok()?
            }
        };
        let commands: Vec<Vec<&str>> = commands.iter().map(|command| command.split(' ').collect()).collect();
        let reply = timeout(CLIENT_TIMEOUT, resp::exchange(&mut stream, &commands, |_| {})).await.ok()?.ok()?;
        if let Reply::Error(error) = &reply {
            self.redirect = error.strip_prefix("MOVED ").and_then(|rest| Some(rest.split_once(' ')?.1.to_owned()));
            return None;
        }
        self.stream = Some(stream);
        Some(reply)
    }
}

/// Works until the storm is over.
pub(super) async fn work(number: u64, addresses: Vec<String>, seen: Arc<Observations>, seed: u64) {
    let mut random = StdRng::seed_from_u64(seed.wrapping_sub(number));
    let connections = [(); 2].map(|()| Connection {
        addresses: addresses.clone(),
        redirect: None,
        stream: None,
        random: StdRng::from_rng(&mut random),
    });
    let mut worker = Worker::new(number, connections, random);
    while !seen.is_over.load(Ordering::Relaxed) {
        let taken = worker.step(now).await;
        seen.jobs.lock().extend(taken);
        sleep(STEP_INTERVAL).await;
    }
}
