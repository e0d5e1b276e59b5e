//! Keys attached to leases: a key stays while its lease is renewed, and is deleted after the renewals end.
//!
//! Invariants: a renewal counts from when it was sent, and only if it succeeded.
//!
//! Not here: the rules (`kv_checkers::lease_bounds`).

use std::time::Duration;

use anyhow::Result;
use futures::future::join_all;
use kv_checkers::history::Leased;
use kv_proto::levels::LEASES;
use rand::RngExt as _;
use tokio::time::sleep;

use super::context::{Context, Judgement};
use super::recorder::Recorder;

const HOLDERS: u64 = 3;
const TTL: Duration = Duration::from_secs(4);
const RENEWALS_MAX: u32 = 6;
const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);
const READ_INTERVAL: Duration = Duration::from_millis(400);

pub(super) async fn run(context: Context) -> Result<Judgement> {
    let recorder = Recorder::new(&context, context.any_keyspace()?);
    context.await_level(LEASES).await;
    join_all((0..HOLDERS).map(|process| work(&recorder, process))).await;
    Ok(recorder.judge().await)
}

async fn work(recorder: &Recorder, process: u64) {
    let mut rng = recorder.context.rng(process);
    while recorder.context.pace(&mut rng).await {
        let leased = hold(recorder, process, rng.random_range(0..=RENEWALS_MAX)).await;
        recorder.history.borrow_mut().leases.extend(leased);
    }
}

/// Follows one key until it is gone. Returns `None` if the key was not written.
async fn hold(recorder: &Recorder, process: u64, renewals: u32) -> Option<Leased> {
    let Recorder { context, keyspace, .. } = recorder;
    let key = format!("leases/{}", recorder.value());
    context.offer_split_key(keyspace, &key);
    let mut renewed = context.now();
    let lease = keyspace.lease(TTL).grant().await.ok()?;
    keyspace.put(&key, "v").lease(lease).await.ok()?;
    let renew = async {
        for _ in 0..renewals {
            sleep(RENEWAL_INTERVAL).await;
            if !context.proceed().await {
                break;
            }
            let sent = context.now();
            if let Ok(Some(_)) = keyspace.renew_lease(lease).await {
                renewed = sent;
            }
        }
    };
    let expiry = async {
        while !matches!(keyspace.get(&key).await, Ok(None)) {
            sleep(READ_INTERVAL).await;
        }
        context.now()
    };
    let ((), gone) = tokio::join!(renew, context.eventually(expiry));
    Some(Leased { process, key, ttl: TTL.as_nanos().try_into().ok()?, renewed, gone })
}
