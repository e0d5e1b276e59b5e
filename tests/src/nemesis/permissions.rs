//! The limited role of a secure storm's load, and probes that keep sending requests that the role forbids.
//!
//! Invariants: a probe may fail for any reason during a fault, but must never succeed. A grant counts as revoked once
//! every node has confirmed its removal.
//!
//! Not here: encryption at rest (secure).

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use futures::future::try_join_all;
use kv_checkers::history::{Call, Mode, Outcome};
use kv_client::Client;
use kv_client::latest::access::{CreateKeyRequest, NamedGrant, SaveRoleRequest, SaveUserRequest, Verb};
use kv_proto::pb::v1::WrongNode;
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::clients::caller::{Caller, Nodes};
use crate::clients::secured::{self, ClusterCredentials};
use crate::cluster::Cluster;
use crate::load::mixed::ORDERED;

/// The name of the load's user and of its role.
const USER: &str = "load";
/// The prefixes in the default keyspace that a storm's load reads and writes.
const WRITABLE: [&str; 7] = ["d/", "bank:", "lock ", "leased ", "expiring ", "{large}", "\0serves"];
const PRIVATE_KEY: &str = "private";
const READ_ONLY_KEY: &str = "read-only";
/// The user may write this key, but only tries to in a batch with a forbidden one.
const BATCH_KEY: &str = "bank:forbidden batch";
const PROTECTED_KEYS: [&str; 3] = [PRIVATE_KEY, READ_ONLY_KEY, BATCH_KEY];
const PROTECTED_VALUE: &str = "written by the operator";
const PROBE_INTERVAL: Duration = Duration::from_millis(100);
const GRANT_INTERVAL: Duration = Duration::from_millis(500);
/// Any replica serves such a read, so a node that is cut off must refuse it by itself.
const LOCAL_READ: Mode = Mode::Stale { max_ms: 0 };

/// The probes and their counts.
pub(super) struct Probes {
    endpoints: Vec<String>,
    operator: Client,
    user: Client,
    anonymous: Client,
    /// The keys that the user could read for a while, oldest first.
    revoked: RefCell<Vec<String>>,
    /// How often each kind of probe was refused for lack of permission.
    denied: RefCell<BTreeMap<&'static str, usize>>,
}

fn grant(verbs: &[Verb], keyspace: &str, prefix: &str) -> NamedGrant {
    let verbs = verbs.iter().copied().map(i32::from).collect();
    NamedGrant { verbs, keyspace: keyspace.to_owned(), prefix: prefix.to_owned().into() }
}

fn change_role(add: Vec<NamedGrant>, remove: Vec<NamedGrant>) -> SaveRoleRequest {
    SaveRoleRequest { name: USER.into(), create: false, add, remove }
}

fn forbidden_calls() -> [(&'static str, Call); 7] {
    let value = || "forbidden".to_owned();
    let expect = Some(PROTECTED_VALUE.to_owned());
    [
        ("read", Call::read(PRIVATE_KEY)),
        ("stale read", Call::Read { key: PRIVATE_KEY.into(), mode: LOCAL_READ }),
        ("scan", Call::Scan { prefix: PRIVATE_KEY.into(), mode: LOCAL_READ }),
        ("put", Call::Write { key: READ_ONLY_KEY.into(), value: value() }),
        ("delete", Call::Delete { key: READ_ONLY_KEY.into() }),
        ("compare-and-set", Call::CompareAndSet { key: READ_ONLY_KEY.into(), expect, set: value() }),
        ("batch", Call::WriteMany { entries: vec![(BATCH_KEY.into(), value()), (PRIVATE_KEY.into(), value())] }),
    ]
}

impl Probes {
    /// Creates the user, and makes every load on this cluster authenticate with its API key.
    pub(super) async fn prepare(cluster: &Cluster) -> Result<Self> {
        let operator = cluster.client().await?;
        for key in PROTECTED_KEYS {
            operator.put(key, PROTECTED_VALUE).await?;
        }
        let both = [Verb::Read, Verb::Write];
        let mut grants = vec![grant(&both, ORDERED, ""), grant(&[Verb::Read], "default", READ_ONLY_KEY)];
        grants.extend(WRITABLE.map(|prefix| grant(&both, "default", prefix)));
        let admin = operator.admin().latest();
        admin.save_role(SaveRoleRequest { create: true, ..change_role(grants, vec![]) }).await?;
        let add_roles = vec![USER.to_owned()];
        admin.save_user(SaveUserRequest { name: USER.into(), create: true, add_roles, ..Default::default() }).await?;
        let key = admin.create_key(CreateKeyRequest { user: USER.into(), ..Default::default() }).await?.key;

        let endpoints = cluster.endpoints();
        let secured =
            ClusterCredentials { load_key: Some(key), ..cluster.secured().context("the cluster is insecure")? };
        for address in &endpoints {
            secured::register(address.clone(), secured.clone());
        }
        Ok(Self {
            user: secured::load_client(&endpoints).build_lazy()?,
            anonymous: Client::builder().endpoints(&endpoints).tls(secured.anonymous_connector()?).build_lazy()?,
            endpoints,
            operator,
            revoked: RefCell::default(),
            denied: RefCell::default(),
        })
    }

    /// Probes through kv-client and at each node. Returns only if a forbidden request succeeds.
    pub(super) async fn run(&self) -> Result<()> {
        let at_node = |address: &String| {
            Caller::unary(Arc::new(Nodes::new(vec![address.clone()])), 0, "default", WrongNode::Forward)
        };
        let callers = self.endpoints.iter().map(at_node).chain([Caller::client(self.user.keyspace("default"))]);
        let key_probes = try_join_all(callers.map(|caller| self.probe_keys(caller)));
        tokio::try_join!(key_probes, self.probe_other_requests(), self.keep_revoking()).map(drop)
    }

    async fn probe_keys(&self, caller: Caller) -> Result<()> {
        for (kind, call) in forbidden_calls().iter().cycle() {
            sleep(PROBE_INTERVAL).await;
            self.probe(&caller, kind, call).await?;
            let revoked = self.revoked.borrow().last().cloned();
            if let Some(key) = revoked {
                self.probe(&caller, "read after a revocation", &Call::Read { key, mode: LOCAL_READ }).await?;
            }
        }
        Ok(())
    }

    async fn probe(&self, caller: &Caller, kind: &'static str, call: &Call) -> Result<()> {
        let outcome = caller.call(call).await;
        let (Outcome::NotApplied { reason } | Outcome::Unknown { reason }) = &outcome else {
            bail!("a forbidden {kind} succeeded: {call:?} returned {outcome:?}");
        };
        self.count(kind, is_denial(reason));
        Ok(())
    }

    async fn probe_other_requests(&self) -> Result<()> {
        loop {
            sleep(PROBE_INTERVAL).await;
            let escalation = change_role(vec![grant(&[Verb::Manage], "", "")], vec![]);
            for (kind, error) in [
                ("watch", self.user.watch().prefix(PRIVATE_KEY).await.err()),
                ("increment", self.user.increment(PRIVATE_KEY, 1).await.err()),
                ("role change", self.user.admin().latest().save_role(escalation).await.err()),
                ("anonymous read", self.anonymous.get(READ_ONLY_KEY).await.err()),
            ] {
                let error = error.with_context(|| format!("a forbidden {kind} succeeded"))?;
                self.count(kind, error.is_unauthenticated() || is_denial(&error.to_string()));
            }
        }
    }

    fn count(&self, kind: &'static str, is_denied: bool) {
        *self.denied.borrow_mut().entry(kind).or_default() += usize::from(is_denied);
    }

    /// Grants and revokes one key after another. After a failed grant the key is abandoned, because that grant may
    /// still take effect.
    async fn keep_revoking(&self) -> Result<()> {
        let admin = self.operator.admin().latest();
        for number in 0..u64::MAX {
            sleep(GRANT_INTERVAL).await;
            let key = format!("granted/{number}/");
            let grants = vec![grant(&[Verb::Read], "default", &key)];
            if admin.save_role(change_role(grants.clone(), vec![])).await.is_err() {
                continue;
            }
            sleep(GRANT_INTERVAL).await;
            let was_readable = self.user.get(&key).await.is_ok();
            let removal = admin.save_role(change_role(vec![], grants)).await;
            if was_readable && removal.is_ok_and(|response| response.unreached_node_ids.is_empty()) {
                self.revoked.borrow_mut().push(key);
            }
        }
        Ok(())
    }

    /// Fails if a protected key has changed or a kind of probe was never denied. Returns the counts.
    pub(super) async fn finish(self) -> Result<Value> {
        for key in PROTECTED_KEYS {
            let entry = self.operator.get(key).await?;
            ensure!(entry.as_ref().is_some_and(|entry| entry.value == PROTECTED_VALUE), "{key} became {entry:?}");
        }
        let denied = self.denied.into_inner();
        let revocations = self.revoked.into_inner().len();
        println!("{revocations} revocations; denied: {denied:?}");
        ensure!(revocations > 0, "no revocation reached all nodes");
        ensure!(denied.values().min().is_some_and(|count| *count > 0), "a kind of probe was never denied");
        Ok(json!({"denied": denied.values().sum::<usize>(), "revocations": revocations}))
    }
}

/// A history keeps only an error's text. Released clients parse these words, so they do not change.
fn is_denial(reason: &str) -> bool {
    reason.contains(" may not ")
}
