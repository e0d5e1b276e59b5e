//! Keys attached to leases: a key stays while its lease is renewed, and is deleted after the renewals end.
//!
//! Invariants: a renewal counts from when it was sent, and only if it succeeded.
//!
//! Not here: the rules (`kv_checkers::lease_bounds`).

use std::time::Duration;

use anyhow::Result;
use futures::future::join_all;
use kv_checkers::history::LeasedKey;
use kv_client::Keyspace;
use kv_proto::levels::LEASES;
use rand::RngExt as _;
use tokio::time::sleep;

use crate::client::RecordingClient;
use crate::context::{CATCH_UP_TIMEOUT, Context, Judgement};
use crate::recorder::Recorder;

/// The workload's name in the registry.
pub const NAME: &str = "leases";

const HOLDERS: u64 = 4;
const SETTINGS: Settings = Settings {
    prefix: "leases/",
    ttl: Duration::from_secs(6),
    renewals_max: 6,
    renewal_interval: Duration::from_secs(1),
    read_interval: Duration::from_millis(400),
    expiry_timeout: CATCH_UP_TIMEOUT,
};

/// The keys and times of lease holders.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// The prefix of all keys.
    pub prefix: &'static str,
    /// The TTL of each lease.
    pub ttl: Duration,
    /// A lease is renewed a random number of times, up to this.
    pub renewals_max: u32,
    /// The pause before each renewal.
    pub renewal_interval: Duration,
    /// How often the holder checks whether the key still exists.
    pub read_interval: Duration,
    /// A key that still exists this long after the heal is a violation.
    pub expiry_timeout: Duration,
}

/// A process that attaches one key after another to a new lease.
pub struct Holder<'a> {
    /// Supplies the pace and the stop signal.
    pub context: &'a Context,
    /// Holds the leases and their keys.
    pub keyspace: &'a Keyspace,
    /// Records each lease.
    pub recorder: &'a Recorder,
    /// The holder's number in the history.
    pub process: u64,
    /// See [`Settings`].
    pub settings: Settings,
}

pub(super) async fn run(context: Context) -> Result<Judgement> {
    let client = RecordingClient::new(&context, context.any_keyspace()?);
    context.await_level(LEASES).await;
    let RecordingClient { context, keyspace, recorder, .. } = &client;
    join_all((0..HOLDERS).map(|process| Holder { context, keyspace, recorder, process, settings: SETTINGS }.run()))
        .await;
    Ok(client.judge().await)
}

impl Holder<'_> {
    /// Runs until the load is over and the last key has expired.
    pub async fn run(self) {
        let mut rng = self.context.rng(self.process);
        let mut number = 0_u64;
        while self.context.pace(&mut rng).await {
            number += 1;
            let key = format!("{}{}/{number}", self.settings.prefix, self.process);
            let leased = self.hold(key, rng.random_range(0..=self.settings.renewals_max)).await;
            self.recorder.with(|history| history.leases.extend(leased));
        }
    }

    /// Follows one key until it is gone. Returns `None` if the key was not written.
    async fn hold(&self, key: String, renewals: u32) -> Option<LeasedKey> {
        let Self { context, keyspace, recorder, process, settings } = *self;
        context.offer_split_key(keyspace, &key);
        let mut renewed = recorder.now();
        let lease = keyspace.lease(settings.ttl).grant().await.ok()?;
        keyspace.put(&key, "v").lease(lease).await.ok()?;
        let renew = async {
            for _ in 0..renewals {
                sleep(settings.renewal_interval).await;
                if !context.proceed().await {
                    break;
                }
                let sent = recorder.now();
                if let Ok(Some(_)) = keyspace.renew_lease(lease).await {
                    renewed = sent;
                }
            }
        };
        let expiry = async {
            while !matches!(keyspace.get(&key).await, Ok(None)) {
                sleep(settings.read_interval).await;
            }
            recorder.now()
        };
        let ((), gone) = tokio::join!(renew, context.eventually_within(settings.expiry_timeout, expiry));
        if gone.is_none() {
            let leases = keyspace.leases().await;
            eprintln!("key {key} still exists; its lease is {lease:?}, and the keyspace has {leases:?}");
        }
        Some(LeasedKey { process, key, ttl: settings.ttl.as_nanos().try_into().ok()?, renewed, gone })
    }
}
