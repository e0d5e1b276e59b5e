//! The programs in `examples/` do what they say, though nodes refuse and answers are lost.

#[allow(dead_code, missing_docs, unreachable_pub)]
#[path = "../examples/lock.rs"]
mod lock;
#[allow(dead_code, missing_docs, unreachable_pub)]
#[path = "../examples/queue.rs"]
mod queue;
#[allow(dead_code, missing_docs, unreachable_pub)]
#[path = "../examples/retry.rs"]
mod retry;

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use kv_client::Client;
use kv_spec::fake::{Act, Fake};
use tokio::time::timeout;

/// What nothing here takes unless it hangs.
const PATIENCE: Duration = Duration::from_secs(60);

/// A lease that ends within a test.
const LEASE: Duration = Duration::from_millis(200);

/// A request that is given up soon, so that its outcome is unknown where its answer is lost.
async fn hasty(cluster: &Fake) -> Client {
    let client = Client::builder().endpoints(cluster.addresses()).timeout(Duration::from_millis(300));
    client.build().await.expect("the fake answers")
}

/// Answers are lost now and then, before or after the call was applied, and more often than a client tries.
fn losses() -> impl Iterator<Item = Act> {
    (0..200).map(|turn| match turn % 5 {
        0 => Act::Hold,
        1 => Act::DropAfter,
        3 => Act::DropBefore,
        _ => Act::NotLeader(0),
    })
}

#[tokio::test]
async fn a_queue_gives_each_job_to_one_worker() {
    let cluster = Fake::hashed(1, 1);
    let client = hasty(&cluster).await;
    for number in 0..40 {
        queue::push(&client, &format!("{number:03}"), &format!("job {number}")).await.unwrap();
    }
    cluster.script(1, losses().take(40));
    let work = |worker: usize| {
        let client = &client;
        async move {
            let (worker, mut done) = (format!("worker {worker}"), vec![]);
            loop {
                match queue::take(client, &worker).await {
                    Ok(Some((id, _))) => done.push(id),
                    Ok(None) => return done,
                    // As a worker does that logs the error and goes on.
                    Err(_) => {}
                }
            }
        }
    };
    let done = timeout(PATIENCE, join_all((0..4).map(work))).await.unwrap().concat();
    let mut times: BTreeMap<String, usize> = BTreeMap::new();
    done.into_iter().for_each(|id| *times.entry(id).or_default() += 1);
    assert!(times.len() == 40 && times.values().all(|times| *times == 1), "{times:?}");

    queue::finish(&client, "000").await.unwrap();
    for worker in 0..4 {
        queue::give_back(&client, &format!("worker {worker}")).await.unwrap();
    }
    assert_eq!(queue::take(&client, "another").await.unwrap().unwrap(), ("001".to_owned(), "job 1".into()));
}

#[tokio::test]
async fn a_lock_is_held_by_one_and_outlives_its_holder() {
    let cluster = Fake::hashed(1, 1);
    let client = hasty(&cluster).await;
    cluster.script(1, [Act::DropAfter, Act::NotLeader(0), Act::Hold]);
    let first = lock::acquire(&client, "first", LEASE).await.unwrap();
    assert!(lock::write(&client, first, "by the first").await.unwrap());
    let renewed = lock::renew(&client, first, "first").await.unwrap().unwrap();
    // The first worker dies; the second waits until its lease has passed.
    let second = timeout(PATIENCE, lock::acquire(&client, "second", LEASE)).await.unwrap().unwrap();
    assert!(!lock::write(&client, renewed, "by a ghost").await.unwrap());
    assert!(lock::write(&client, second, "by the second").await.unwrap());
    assert_eq!(lock::renew(&client, renewed, "first").await.unwrap(), None);
    lock::release(&client, second).await.unwrap();
    assert!(client.get("{report}:lock").await.unwrap().is_none());
}

#[tokio::test]
async fn a_payment_arrives_once_however_often_it_is_sent() {
    let cluster = Fake::hashed(1, 1);
    let client = hasty(&cluster).await;
    for (payment, balance) in [("one", 5), ("two", 10), ("one", 10), ("two", 10)] {
        cluster.script(1, [Act::DropBefore, Act::Hold, Act::DropAfter, Act::Hold]);
        let paid = async {
            loop {
                if let Ok(balance) = retry::pay(&client, "ada", payment, 5).await {
                    return balance;
                }
            }
        };
        assert_eq!(timeout(PATIENCE, paid).await.unwrap(), balance);
    }
}
