//! Scans entries of the maximum size during a storm, with a gRPC client that keeps its default limits.
//!
//! Invariants: no response exceeds the client library's default message size, from any node and under any fault.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kv_client::Client;
use kv_proto::limits::{CLIENT_BYTES_MAX, PAGE_ENTRIES_MAX, VALUE_BYTES_MAX};
use kv_proto::pb::v1::{RequestHeader, ScanRequest};
use tokio::task::JoinSet;
use tokio::time::sleep;
use tonic::transport::Endpoint;
use tonic::{Code, Status};

use crate::clients::secured::{LoadService, load_service};

/// The hash tag puts all entries in one shard. No other key of a storm has this prefix.
const PREFIX: &str = "{large}";
/// More entries than fit in one response.
const ENTRIES: usize = CLIENT_BYTES_MAX / VALUE_BYTES_MAX + 2;
const SCAN_INTERVAL: Duration = Duration::from_millis(500);
const PAGE_TIMEOUT: Duration = Duration::from_secs(5);

/// The running reader.
#[derive(Debug)]
pub(super) struct LargeEntryReader {
    stop: Arc<AtomicBool>,
    scans: JoinSet<Result<usize>>,
}

impl LargeEntryReader {
    /// Writes the entries, and starts to scan them at each node in turn.
    pub(super) async fn start(client: &Client, endpoints: Vec<String>) -> Result<Self> {
        for number in 0..ENTRIES {
            client.put(format!("{PREFIX}{number}"), vec![b'v'; VALUE_BYTES_MAX]).await?;
        }
        let stop = Arc::new(AtomicBool::new(false));
        let mut scans = JoinSet::new();
        scans.spawn(keep_scanning(endpoints, stop.clone()));
        Ok(Self { stop, scans })
    }

    /// Stops the reader. Fails if a response was too large, or if no scan completed.
    pub(super) async fn finish(mut self) -> Result<()> {
        self.stop.store(true, Ordering::Relaxed);
        let completed = self
            .scans
            .join_next()
            .await
            .context("the reader was not started")?
            .context("the reader of large entries panicked")??;
        ensure!(completed > 0, "no scan of large entries completed");
        Ok(())
    }
}

async fn keep_scanning(endpoints: Vec<String>, stop: Arc<AtomicBool>) -> Result<usize> {
    let mut completed = 0;
    for address in endpoints.iter().cycle() {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let endpoint =
            Endpoint::from_shared(format!("http://{address}"))?.connect_timeout(PAGE_TIMEOUT).timeout(PAGE_TIMEOUT);
        match scan(load_service(address, endpoint.connect_lazy())).await {
            Ok(entries) => {
                ensure!(entries == ENTRIES, "{address} lists {entries} of {ENTRIES} large entries");
                completed += 1;
            }
            // tonic reports an oversized response with this code.
            Err(status) => ensure!(status.code() != Code::OutOfRange, "{address}: {status}"),
        }
        sleep(SCAN_INTERVAL).await;
    }
    Ok(completed)
}

async fn scan(mut kv: LoadService) -> Result<usize, Status> {
    let header = RequestHeader { timeout_ms: 4_000, ..RequestHeader::default() };
    let page_size = i32::try_from(PAGE_ENTRIES_MAX).unwrap_or(i32::MAX);
    let mut request = ScanRequest { header: Some(header), prefix: PREFIX.into(), page_size, ..ScanRequest::default() };
    let mut entries = 0;
    loop {
        let page = kv.scan(request.clone()).await?.into_inner();
        entries += page.entries.len();
        if page.cursor.is_empty() {
            return Ok(entries);
        }
        request.cursor = page.cursor;
    }
}
