//! Entries as large as they may be, read while the storm goes on by a client that was told of no limits.
//!
//! Invariants: no answer is larger than its library takes by itself, whichever node gives it and whatever happens there.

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

/// Of one shard, and of nothing else in a storm.
const PREFIX: &str = "{large}";
/// More than one answer holds.
const ENTRIES: usize = CLIENT_BYTES_MAX / VALUE_BYTES_MAX + 2;
/// Between two scans.
const PAUSE: Duration = Duration::from_millis(500);
/// One page.
const WITHIN: Duration = Duration::from_secs(5);

/// A reader under way.
#[derive(Debug)]
pub(super) struct Reader {
    stop: Arc<AtomicBool>,
    scans: JoinSet<Result<usize>>,
}

impl Reader {
    /// Writes the entries and begins to scan them, at one node after the other.
    pub(super) async fn start(client: &Client, endpoints: Vec<String>) -> Result<Self> {
        for number in 0..ENTRIES {
            client.put(format!("{PREFIX}{number}"), vec![b'v'; VALUE_BYTES_MAX]).await?;
        }
        let stop = Arc::new(AtomicBool::new(false));
        let mut scans = JoinSet::new();
        scans.spawn(scan_on(endpoints, stop.clone()));
        Ok(Self { stop, scans })
    }

    /// Fails if an answer was too large, or if no scan came to its end.
    pub(super) async fn finish(mut self) -> Result<()> {
        self.stop.store(true, Ordering::Relaxed);
        let whole =
            self.scans.join_next().await.context("it was begun")?.context("the reader of large entries panicked")??;
        ensure!(whole > 0, "no scan of large entries came to its end");
        Ok(())
    }
}

async fn scan_on(endpoints: Vec<String>, stop: Arc<AtomicBool>) -> Result<usize> {
    let mut whole = 0;
    for address in endpoints.iter().cycle() {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let endpoint = Endpoint::from_shared(format!("http://{address}"))?.connect_timeout(WITHIN).timeout(WITHIN);
        match scan(load_service(address, endpoint.connect_lazy())).await {
            Ok(entries) => {
                ensure!(entries == ENTRIES, "{address} lists {entries} of {ENTRIES} large entries");
                whole += 1;
            }
            // By this, tonic tells that an answer is larger than it takes.
            Err(status) => ensure!(status.code() != Code::OutOfRange, "{address}: {status}"),
        }
        sleep(PAUSE).await;
    }
    Ok(whole)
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
