//! The client of another tenant, which writes, reads large values and renews leases during a load. It retries nothing,
//! so each refusal fails the test.

use std::cell::Cell;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use kv_proto::ids::LeaseId;
use kv_proto::pb::v1::kv_service_client::KvServiceClient;
use kv_proto::pb::v1::{
    BatchWriteRequest, Condition, ExpireOperation, Expiry, GetRequest, PutRequest, RequestHeader, WriteOperation,
    condition, expiry, write_operation,
};
use kv_tests::clients::raw;
use kv_tests::cluster::Cluster;
use kv_tier::limit;
use kv_workloads::etcd::{EtcdClient, pb};
use tokio::time::error::Elapsed;
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::Channel;
use tonic::{Code, Status};

pub(super) const KEYSPACE: &str = "quiet";
pub(super) const STORE: &str = "quiet-store";

const LEASE: LeaseId = LeaseId(1);
/// Also the timeout of each request.
const LEASE_TTL: Duration = Duration::from_secs(10);
const REQUEST_INTERVAL: Duration = Duration::from_millis(100);
/// Each kind of request must succeed this often, so that a node which answers nothing cannot pass.
const REQUESTS_MIN: usize = 3;

/// The node's own timeout for an etcd request, which is the shortest one that applies.
pub(super) const SHORTEST_TIMEOUT: Duration = Duration::from_secs(7);

/// Returns whether a request failed only because it took too long.
pub(super) fn is_timeout(error: &anyhow::Error) -> bool {
    let is_late = |status: &Status| {
        status.code() == Code::DeadlineExceeded || status.message() == "etcdserver: request timed out"
    };
    error.is::<Elapsed>() || error.downcast_ref().is_some_and(is_late)
}

pub(super) struct Bystander {
    kv: KvServiceClient<Channel>,
    etcd: EtcdClient,
    etcd_lease: i64,
    large_value: Bytes,
    pub(super) requests: Cell<u64>,
    pub(super) slowest: Cell<Duration>,
}

fn header() -> Option<RequestHeader> {
    raw::header().map(|header| RequestHeader { keyspace: KEYSPACE.to_owned(), ..header })
}

fn lease_expiry() -> Option<Expiry> {
    Some(Expiry { when: Some(expiry::When::LeaseMs(limit(LEASE_TTL).as_millis() as u64)) })
}

fn put(key: &'static str, value: Bytes) -> PutRequest {
    PutRequest { header: header(), key: key.into(), value, expiry: None }
}

impl Bystander {
    /// Connects to a node, writes the large values and takes the leases.
    pub(super) async fn start(cluster: &Cluster, node: usize, large_value: Bytes) -> Result<Self> {
        let mut kv = raw::kv(&cluster.node(node).address()).await?;
        let etcd = cluster.etcd_client(node, STORE).await?;
        kv.put(put("large", large_value.clone())).await?;
        etcd.put("large", large_value.clone()).await?;
        let value = format!("{} bystander", limit(LEASE_TTL).as_millis()).into();
        kv.put(PutRequest { header: header(), key: LEASE.key(), value, expiry: lease_expiry() }).await?;
        let grant = pb::LeaseGrantRequest { id: 0, ttl: limit(LEASE_TTL).as_secs().try_into()? };
        let etcd_lease = etcd.call(grant).await?.id;
        Ok(Self { kv, etcd, etcd_lease, large_value, requests: Cell::default(), slowest: Cell::default() })
    }

    /// Repeats all kinds of requests for at least this time.
    pub(super) async fn run(&self, time: Duration) -> Result<()> {
        let end = Instant::now() + time;
        tokio::try_join!(
            self.repeat("put", end, async || self.put().await),
            self.repeat("large get", end, async || self.get().await),
            self.repeat("lease renewal", end, async || self.renew().await),
            self.repeat("etcd put", end, async || Ok(self.etcd.put("small", "v").await.map(drop)?)),
            self.repeat("large etcd get", end, async || self.etcd_get().await),
            self.repeat("etcd lease renewal", end, async || self.etcd_renew().await),
        )?;
        Ok(())
    }

    async fn repeat(&self, name: &str, end: Instant, request: impl AsyncFn() -> Result<()>) -> Result<()> {
        let mut count = 0;
        while count < REQUESTS_MIN || Instant::now() < end {
            count += 1;
            let started = Instant::now();
            let outcome = timeout(limit(LEASE_TTL), request()).await.unwrap_or_else(|elapsed| Err(elapsed.into()));
            self.slowest.set(self.slowest.get().max(started.elapsed()));
            outcome.with_context(|| format!("another tenant's {name} failed after {:.1?}", started.elapsed()))?;
            self.requests.set(self.requests.get() + 1);
            sleep(REQUEST_INTERVAL).await;
        }
        Ok(())
    }

    async fn put(&self) -> Result<()> {
        self.kv.clone().put(put("small", "v".into())).await?;
        Ok(())
    }

    async fn get(&self) -> Result<()> {
        let response = self.kv.clone().get(GetRequest { header: header(), key: "large".into(), read: None }).await?;
        ensure!(response.into_inner().entry.is_some_and(|entry| entry.value == self.large_value), "wrong value");
        Ok(())
    }

    async fn etcd_get(&self) -> Result<()> {
        ensure!(self.etcd.get("large").await?.is_some_and(|entry| entry.value == self.large_value), "wrong value");
        Ok(())
    }

    async fn etcd_renew(&self) -> Result<()> {
        ensure!(self.etcd.keep_alive(self.etcd_lease).await?.receive().await?.ttl > 0, "the lease has ended");
        Ok(())
    }

    async fn renew(&self) -> Result<()> {
        let exists = Condition { key: LEASE.key(), expected: Some(condition::Expected::Exists(true)) };
        let renewal = write_operation::Operation::Expire(ExpireOperation { key: LEASE.key(), expiry: lease_expiry() });
        let operations = vec![WriteOperation { operation: Some(renewal) }];
        let batch = BatchWriteRequest { header: header(), conditions: vec![exists], operations };
        ensure!(self.kv.clone().batch_write(batch).await?.into_inner().succeeded, "the lease has ended");
        Ok(())
    }
}
