//! Compares single bursts of work with etcd: large deletions, and watches that resume together.

use anyhow::Result;

use super::series::{Series, record_failed};
use super::setup::{DEFAULT_RETENTION, Options, Setup};
use crate::results::Results;
use crate::smoke::Size;

/// The objects that are written while the watches are away.
const MISSED_CHANGES: Size<u32> = Size { full: 50_000, smoke: 200 };
const LARGE_OBJECTS: Size<u32> = Size { full: 20_000, smoke: 20 };
const SMALL_OBJECTS: Size<u32> = Size { full: 50_000, smoke: 50 };

pub(super) async fn measure(setup: &Setup<'_>) -> Result<Results> {
    let Options { event_watches, write_rate, deleted_objects, deleted_value_bytes, .. } = setup.options;
    let missed = MISSED_CHANGES.get();
    let pair = setup.start_pair(DEFAULT_RETENTION).await?;
    let mut results = pair.results();
    let workload = format!("-keys {missed} -value-bytes 100 -watches {event_watches} -warm-up 1s resume");
    let resumed = setup.series(&pair, &workload).await?;
    resumed.record(&mut results, "watches resume", |rows, round| {
        rows.add("time", "ms", round.seconds * 1e3).add("server CPU", "ms", round.server_cpu_seconds * 1e3);
    });
    let mut all = vec![resumed];
    for (objects, value_bytes, rounds) in [
        (LARGE_OBJECTS.get(), 4096, setup.rounds.count),
        (SMALL_OBJECTS.get(), 1024, setup.rounds.count),
        (deleted_objects, deleted_value_bytes, 1),
    ] {
        let shape = format!("-prefix /deleted-{}/ -keys {objects} -value-bytes {value_bytes}", all.len());
        let mut series = Series::default();
        for _ in 0..rounds {
            // A failure is a result, so that it does not discard the other figures.
            let workload = format!("{shape} -rate {write_rate} -warm-up 1s delete");
            if let Err(error) = setup.add_round(&pair, &workload, &mut series).await {
                results.failures.push(format!("{error:#}"));
                break;
            }
        }
        series.record(&mut results, &format!("deleting {objects} objects of {value_bytes} bytes"), |rows, round| {
            rows.add("refused", "", f64::from(round.deletion_seconds.is_none()));
            if let Some(seconds) = round.deletion_seconds {
                rows.add("time", "s", seconds);
                rows.add("longest put", "ms", round.max_ms).add("longest event delay", "ms", round.event_max_ms);
            }
        });
        all.push(series);
    }
    pair.stop().await?;
    record_failed(&mut results, &all);
    results.set_parameter("watches", event_watches).set_parameter("missed", missed).set_parameter("rate", write_rate);
    Ok(results)
}
