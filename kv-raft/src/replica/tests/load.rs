//! Tests of the load that a replica measures.

use super::*;
use crate::replica::{NoSplitPoint, SplitRules};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_load_of_a_busy_replica_reports_its_busiest_keys_and_median_key() {
    let folder = tempfile::tempdir().unwrap();
    let engines = engines(folder.path());
    let context = context(&engines, &Timing::default());
    let replica = lead(&context).await;
    let keys: Vec<String> = (0..1000).map(|key| format!("{key:03}")).collect();
    let write = || {
        let operations = keys.iter().map(|key| Operation::Put { key: key.as_bytes(), value: b"v" }).collect();
        replica.propose(EncodedCommand::new(&Command { session: None, conditions: Vec::new(), operations }))
    };
    let while_busy = Duration::from_millis(100);
    write().await.unwrap();
    let rules = SplitRules { has_combined_requests: true, ..SplitRules::default() };
    assert!(replica.load().is_none() && replica.middle_by_load(rules).is_err(), "nothing was measured yet");
    context.measure(while_busy, Some(while_busy));
    let load = replica.load().unwrap();
    assert!(load.writes > 0.0 && load.bytes > load.writes && load.cores > 0.0 && context.cores_used() >= load.cores);

    for _ in 0..8 {
        write().await.unwrap();
    }
    assert_eq!(replica.middle_by_load(SplitRules::default()), Err(NoSplitPoint::SpanningRequests));
    let middle = replica.middle_by_load(rules).unwrap();
    assert!((&b"350"[..]..&b"650"[..]).contains(&&middle[..]), "{middle:?}");
    replica.count_read(&[Bytes::from_static(b"007")], 64 * 500, 0);
    assert_eq!(replica.middle_by_load(rules), Err(NoSplitPoint::HotKey), "one key has more than half");
    let busiest = replica.busiest_keys();
    assert!(busiest.first().is_some_and(|(key, share)| key == "007" && *share > 0.5), "{busiest:?}");
    context.measure(Duration::from_secs(600), Some(Duration::ZERO));
    assert!(replica.busiest_keys().is_empty(), "it is busy no more");
    end(context, replica).await;
}
