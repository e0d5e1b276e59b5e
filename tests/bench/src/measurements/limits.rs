//! Measures the machine's upper bounds with microbenchmarks of fsync, RocksDB and a gRPC echo.
//!
//! Not here: benchmarks of kv and etcd (versus).

mod disk;
pub(crate) mod echo;
mod rocks;

use std::time::{Duration, Instant};

use anyhow::Result;
use hdrhistogram::Histogram;

use crate::record::{Limit, Record, rounded};

/// Each microbenchmark's name, the most similar workload of kv, and its description, in display order.
pub(crate) const LIMITS: [(&str, &str, &str); 7] = [
    ("fdatasync-append", "put-1", "fdatasync after an append of 512 B, one file"),
    ("fdatasync-preallocated", "put-1", "fdatasync after a write of 512 B into preallocated space"),
    ("rocksdb-64", "put-256", "RocksDB, synced puts of 128 B from 64 threads of one process"),
    ("rocksdb-batch", "batch-1", "RocksDB, puts in synced batches of 64 from one thread"),
    ("echo-unary-1", "get-1", "tonic, unary echo of 128 B, one at a time"),
    ("echo-unary-256", "get-256", "tonic, unary echo of 128 B, 256 at a time over three connections"),
    ("echo-stream", "get-256", "tonic, echo over one stream, 256 messages of 128 B in flight"),
];

/// Measures all limits once, each for this long.
pub(crate) async fn round(each: Duration, record: &mut Record) -> Result<()> {
    let mut keep = |name: &str, limit: Limit| {
        eprintln!(
            "  {name:<24} {:>9.0}/s  p50 {:>7.0} us  p99 {:>7.0} us",
            limit.per_second, limit.p50_us, limit.p99_us
        );
        record.limits.entry(name.to_owned()).or_default().push(limit);
    };
    keep("fdatasync-append", disk::append(each)?);
    keep("fdatasync-preallocated", disk::overwrite(each)?);
    keep("rocksdb-64", rocks::threads(each)?);
    keep("rocksdb-batch", rocks::batches(each)?);
    let server = echo::Server::start().await?;
    keep("echo-unary-1", server.unary(1, each).await?);
    keep("echo-unary-256", server.unary(256, each).await?);
    keep("echo-stream", server.stream(each).await?);
    Ok(())
}

/// No single step takes longer than this.
const LATENCY_MICROS_MAX: u64 = 100_000_000;

/// Records latencies for a fixed duration.
struct Watch {
    began: Instant,
    each: Duration,
    latency: Histogram<u64>,
}

impl Watch {
    fn start(each: Duration) -> Result<Self> {
        Ok(Self { began: Instant::now(), each, latency: Histogram::new_with_bounds(1, LATENCY_MICROS_MAX, 3)? })
    }

    fn goes_on(&self) -> bool {
        self.began.elapsed() < self.each
    }

    fn record(&mut self, began: Instant) {
        self.latency.saturating_record(u64::try_from(began.elapsed().as_micros()).unwrap_or(u64::MAX).max(1));
    }

    /// Returns the result, counting each recorded step as `of_each` operations.
    #[allow(clippy::cast_precision_loss)]
    fn limit(&self, of_each: u32) -> Limit {
        let count = self.latency.len() as f64 * f64::from(of_each);
        Limit {
            per_second: rounded(count / self.began.elapsed().as_secs_f64()),
            p50_us: self.latency.value_at_percentile(50.0) as f64,
            p99_us: self.latency.value_at_percentile(99.0) as f64,
        }
    }
}
