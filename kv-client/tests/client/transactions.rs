//! A transaction is retried until its reads are still valid at commit, and writes nothing before that.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use kv_client::{Client, Error, Outcome, ServiceError, Transaction};
use kv_spec::fake::Fake;

/// Runs a transaction that reads `a` and `b`. In its first run, another client overwrites both keys between the two
/// reads. Returns the values read by the last run, and the number of runs.
async fn overtaken(client: &Client, writes: bool) -> (String, u32) {
    let (runs, other) = (Arc::new(AtomicU32::new(0)), client.clone());
    let counted = Arc::clone(&runs);
    let transaction = client.transaction(move |t: Transaction| {
        let (runs, other) = (Arc::clone(&counted), other.clone());
        async move {
            let read = |found: Option<kv_client::Entry>| found.map_or_else(String::new, |entry| text(&entry.value));
            let one = read(t.get("a").await?);
            if runs.fetch_add(1, Ordering::Relaxed) == 0 {
                other.batch().put("a", "2").put("b", "2").await?;
            }
            let seen = format!("{one}{}", read(t.get("b").await?));
            if writes {
                t.put("c", &seen);
            }
            Ok::<_, Error>(seen)
        }
    });
    let seen = transaction.await.expect("the conflict happens only once");
    (seen, runs.load(Ordering::Relaxed))
}

fn text(value: &[u8]) -> String {
    String::from_utf8_lossy(value).into_owned()
}

#[tokio::test]
async fn a_conflicting_transaction_runs_again_whether_it_writes_or_not() {
    let cluster = Fake::hashed(3, 1);
    let client = cluster.client().await;
    for writes in [true, false] {
        for key in ["a", "b"] {
            client.put(key, "1").await.unwrap();
        }
        assert_eq!(overtaken(&client, writes).await, ("22".to_owned(), 2));
        client.delete("b").await.unwrap();
        assert_eq!(overtaken(&client, writes).await, ("22".to_owned(), 2), "creating an absent key is a conflict");
    }
    assert_eq!(client.get("c").await.unwrap().unwrap().value, "22");
}

#[tokio::test]
async fn a_transaction_reads_its_own_writes_and_a_failed_one_writes_nothing() {
    let cluster = Fake::hashed(3, 1);
    let client = cluster.client().await;
    client.put("a", "1").await.unwrap();
    let run = |fails: bool| {
        client.transaction(move |t: Transaction| async move {
            t.put("a", "2");
            t.put("b", "2");
            t.delete("b");
            let own = t.get("a").await?.map(|entry| text(&entry.value));
            assert_eq!((own.as_deref(), t.get("b").await?), (Some("2"), None));
            if fails { Err(anyhow::anyhow!("no")) } else { Ok(()) }
        })
    };
    assert_eq!(run(true).await.unwrap_err().to_string(), "no");
    assert_eq!(client.get("a").await.unwrap().unwrap().value, "1");
    let ((), version) = run(false).versioned().await.unwrap();
    let entry = client.get("a").await.unwrap().unwrap();
    assert_eq!((&entry.value[..], entry.version), (&b"2"[..], version));
}

#[tokio::test]
async fn a_transaction_that_never_finishes_times_out_and_writes_nothing() {
    let cluster = Fake::hashed(3, 1);
    let client = cluster.client().await;
    let endless = client.transaction(|t: Transaction| async move {
        t.put("a", "1");
        std::future::pending::<Result<(), Error>>().await
    });
    let ended = endless.timeout(Duration::from_millis(50)).await.unwrap_err();
    assert!(matches!(ended, Error::DeadlineExceeded { outcome: Outcome::NotApplied, attempts: 1, .. }), "{ended}");
    assert_eq!(client.get("a").await.unwrap(), None);
}

#[tokio::test]
async fn keys_of_several_shards_are_written_by_one_request() {
    let cluster = Fake::hashed(3, 6);
    let client = cluster.client().await;
    let transaction = client.transaction(|t: Transaction| async move {
        (0..20).for_each(|number| t.put(format!("k{number}"), "v"));
        Ok::<_, Error>(())
    });
    transaction.await.unwrap();
    assert_eq!(client.get("k19").await.unwrap().unwrap().value, "v");
    assert_eq!(cluster.sent().iter().filter(|sent| sent.kind == "batch").count(), 1);
}

/// Updates the key `hot`, which a put changes during the first run if `conflicts`. Returns the numbers of runs, of
/// commit requests and of gets.
async fn update(cluster: &Fake, client: &Client, conflicts: bool) -> (u32, usize, usize) {
    let sent = |kind: &str| cluster.sent().iter().filter(|sent| sent.kind == kind).count();
    let commits = sent("batch");
    let gets = sent("get");
    let runs = &AtomicU32::new(0);
    let transaction = client.transaction(move |t: Transaction| async move {
        t.get("hot").await?;
        if runs.fetch_add(1, Ordering::Relaxed) == 0 && conflicts {
            client.put("hot", "other").await?;
        }
        t.put("hot", "own");
        Ok::<_, Error>(())
    });
    transaction.versioned().await.expect("the transaction commits");
    (runs.load(Ordering::Relaxed), sent("batch") - commits, sent("get") - gets)
}

#[tokio::test]
async fn after_consecutive_conflicts_on_a_key_a_transaction_queues_before_it_commits() {
    let cluster = Fake::hashed(3, 1);
    let client = cluster.client().await;
    client.put("hot", "first").await.unwrap();
    for conflicts in [true, true, false, true, true, true] {
        let expected = if conflicts { (2, 2, 2) } else { (1, 1, 1) };
        assert_eq!(update(&cluster, &client, conflicts).await, expected);
    }
    assert_eq!(update(&cluster, &client, true).await, (2, 1, 2), "the outdated run sends no commit");
    assert_eq!(update(&cluster, &client, false).await, (1, 1, 2), "a valid run is not repeated");
    assert_eq!(update(&cluster, &client, false).await, (1, 1, 1), "the key is no longer hot");
    assert_eq!(client.get("hot").await.unwrap().unwrap().value, "own");
}

#[tokio::test]
async fn a_violated_bound_or_a_failed_requirement_writes_nothing_and_is_not_retried() {
    let cluster = Fake::hashed(1, 1);
    let client = cluster.client().await;
    client.put("stock", "1").await.unwrap();
    let runs = &AtomicU32::new(0);
    let sell = |amount: i64, required: &'static str| {
        client.transaction(move |t: Transaction| async move {
            runs.fetch_add(1, Ordering::Relaxed);
            t.require_exists(required);
            t.put("order", amount.to_string());
            t.add("sold", amount, ..);
            t.add("stock", -amount, 0..);
            Ok::<_, Error>(())
        })
    };
    let violation = sell(2, "stock").checked().await.unwrap().unwrap_err();
    assert_eq!((&violation.key[..], violation.operation, violation.current), (&b"stock"[..], 1, 1));
    for (amount, required, cause) in [(2, "stock", "the minimum is 0"), (1, "till", "condition on key \"till\"")] {
        let error = sell(amount, required).versioned().await.unwrap_err();
        assert!(matches!(error.service(), Some(ServiceError::Refused { why, .. }) if why.contains(cause)), "{error}");
    }
    assert_eq!(client.batch_get(["order", "sold"]).await.unwrap(), [None, None]);
    assert!(sell(1, "stock").checked().await.unwrap().is_ok());
    assert_eq!(client.get("stock").await.unwrap().unwrap().value, "0");
    assert_eq!(runs.load(Ordering::Relaxed), 4);
}

#[tokio::test]
async fn a_key_that_is_added_to_cannot_be_used_otherwise() {
    let cluster = Fake::ranged(1, &[]);
    let client = cluster.client().await;
    for steps in ["add get", "add scan", "add keep", "add put", "add delete", "put add", "delete add", "get add add"] {
        let ended = client.transaction(move |t: Transaction| async move {
            t.put("other", steps);
            for step in steps.split(' ') {
                match step {
                    "add" => t.add("n", 1, ..),
                    "get" => _ = t.get("n").await?,
                    "scan" => _ = t.scan().start("m").await?,
                    "keep" => t.put_keeping_ttl("n", "5").await?,
                    "put" => t.put("n", "5"),
                    _ => t.delete("n"),
                }
            }
            Ok::<_, Error>(())
        });
        let reason = ended.await.err().map(|error| error.service().unwrap().reason());
        let stored = client.batch_get(["n", "other"]).await.unwrap();
        let stored: Vec<_> = stored.iter().flatten().map(|entry| text(&entry.value)).collect();
        if steps == "get add add" {
            assert_eq!((reason, stored), (None, vec!["2".to_owned(), steps.to_owned()]));
        } else {
            assert_eq!((reason, stored), (Some("INVALID_REQUEST"), vec![]), "{steps}");
        }
    }
}

#[tokio::test]
async fn a_transaction_that_runs_out_of_time_after_a_conflict_says_so() {
    let cluster = Fake::hashed(1, 1);
    let client = &cluster.client().await;
    let runs = &AtomicU32::new(0);
    let contended = client.transaction(move |t: Transaction| async move {
        t.get("hot").await?;
        if runs.fetch_add(1, Ordering::Relaxed) == 2 {
            // The paused clock jumps to the deadline.
            tokio::time::pause();
            std::future::pending::<()>().await;
        }
        client.put("hot", "other").await?;
        t.put("hot", "own");
        Ok::<_, Error>(())
    });
    let error = contended.timeout(kv_tier::HANG_TIMEOUT).versioned().await.unwrap_err();
    assert!(matches!(error, Error::DeadlineExceeded { outcome: Outcome::NotApplied, attempts: 3, .. }), "{error}");
    assert!(error.to_string().contains("conflicted with concurrent writes in 2 runs"), "{error}");
}
