//! Measures the machine's upper bounds with microbenchmarks of fsync, RocksDB and a gRPC echo.
//!
//! Not here: benchmarks of kv and etcd (versus).

mod disk;
pub(crate) mod echo;
mod rocks;

use std::time::{Duration, Instant};

use anyhow::Result;
use hdrhistogram::Histogram;

use crate::results::Results;
use crate::statistics::rounded;

/// One round of a microbenchmark.
struct Limit {
    per_second: f64,
    p50_us: f64,
    p99_us: f64,
}

/// Measures all limits once, each for this long.
pub(crate) async fn round(each: Duration) -> Result<Results> {
    let mut results = Results::default();
    let mut keep = |load: &str, Limit { per_second, p50_us, p99_us }| {
        results
            .of(load, "machine")
            .add("operations", "/s", per_second)
            .add("p50", "µs", p50_us)
            .add("p99", "µs", p99_us);
    };
    keep("fdatasync-append", disk::append(each)?);
    keep("fdatasync-preallocated", disk::overwrite(each)?);
    keep("rocksdb-64", rocks::threads(each)?);
    keep("rocksdb-batch", rocks::batches(each)?);
    let server = echo::Server::start().await?;
    keep("echo-unary-1", server.unary(1, each).await?);
    keep("echo-unary-256", server.unary(256, each).await?);
    keep("echo-stream", server.stream(each).await?);
    Ok(results)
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
