//! The Rust client's test driver: the process through which the client conformance tests call the client. Reads one
//! JSON request per line and executes the requests concurrently.
//!
//! Not here: controlling a driver from a test (driver).

mod transaction;
mod consumer;
mod data;
mod request;

use std::collections::BTreeMap;
use std::io::BufRead as _;
use std::sync::Arc;
use std::time::Duration;

use futures::TryStreamExt as _;
use futures::stream::BoxStream;
use kv_client::connection::Credentials;
use kv_client::tls::Certified;
use kv_client::tls::connector::{Connector, Trust};
use kv_client::{Client, Election, Keyspace, Leader, Lease, Lock, LockMode, WatchPosition, WatchStream};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use self::consumer::GroupMember;
use self::request::{Latin, Request, events, given, text, wait_failure};
use self::transaction::Running;
use crate::driver::{Answer, Failure};

/// Answers requests until the input ends.
///
/// # Errors
/// Fails if a line is not a valid request.
pub fn serve() -> anyhow::Result<()> {
    let runtime = tokio::runtime::Runtime::new()?;
    let objects = Arc::new(DriverObjects::default());
    let mut tasks = JoinSet::new();
    for line in std::io::stdin().lock().lines() {
        let request: Request = serde_json::from_str(&line?)?;
        let objects = Arc::clone(&objects);
        let answered = async move {
            match objects.obey(&request).await {
                Ok(ok) => println!("{}", json!({"id": request.id, "ok": ok})),
                Err(error) => println!("{}", json!({"id": request.id, "error": error})),
            }
        };
        tasks.spawn_on(answered, runtime.handle());
        while tasks.try_join_next().is_some() {}
    }
    Ok(())
}

/// Objects of one type, indexed by the names that the caller assigned.
struct Named<T>(Mutex<BTreeMap<String, Arc<T>>>);

impl<T> Default for Named<T> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<T> Named<T> {
    fn add(&self, name: Option<&String>, thing: T) -> Answer<()> {
        self.0.lock().insert(given(name)?.clone(), Arc::new(thing));
        Ok(())
    }

    fn get(&self, name: Option<&String>) -> Answer<Arc<T>> {
        self.0.lock().get(given(name)?).cloned().ok_or_else(|| Failure::broken(format!("nothing is named {name:?}")))
    }

    fn take(&self, name: Option<&String>) -> Answer<T> {
        let thing = self.0.lock().remove(given(name)?).and_then(Arc::into_inner);
        thing.ok_or_else(|| Failure::broken(format!("{name:?} is not there, or in use")))
    }
}

/// The stream of `watch` or `observe`.
enum Subscription {
    Changes(WatchStream),
    Leaders(BoxStream<'static, kv_client::Result<Option<Leader>>>),
}

#[derive(Default)]
struct DriverObjects {
    clients: Named<Client>,
    transactions: Named<Running>,
    watches: Named<(tokio::sync::Mutex<Option<Subscription>>, CancellationToken)>,
    leases: Named<Lease>,
    locks: Named<Lock>,
    consumers: Named<GroupMember>,
}

impl DriverObjects {
    async fn obey(&self, request: &Request) -> Answer {
        let Request { client, txn, watch, lease, lock, consumer, .. } = request;
        match request.op.as_str() {
            "connect" => return self.connect(request).await,
            "close" => self.clients.get(client.as_ref())?.close().await,
            "begin" => {
                let running = Running::begin(&self.keyspace(request)?, request.timeout());
                let state = running.state().await?;
                return self.transactions.add(txn.as_ref(), running).map(|()| state);
            }
            "require" if request.guard.is_some() => {
                self.locks.get(request.guard.as_ref())?.guard_transaction(&self.transactions.get(txn.as_ref())?.run()?);
            }
            "require" if lease.is_some() => {
                self.leases.get(lease.as_ref())?.guard_transaction(&self.transactions.get(txn.as_ref())?.run()?);
            }
            _ if txn.is_some() => return self.transactions.get(txn.as_ref())?.obey(request).await,
            "watch" => return self.watch(request).await,
            "next" | "next_leader" => return self.next(request).await,
            "stop" => {
                let watch = self.watches.get(watch.as_ref())?;
                watch.1.cancel();
                watch.0.lock().await.take();
            }
            "lease" => {
                let objects = self.keyspace(request)?.lease(given(request.ttl())?).await?;
                let id = format!("{:016x}", objects.id().0);
                return self.leases.add(lease.as_ref(), objects).map(|()| json!({"lease_id": id}));
            }
            "revoke" => self.leases.take(lease.as_ref())?.revoke().await?,
            "lock" => return self.lock(request).await,
            "release" => self.locks.take(lock.as_ref())?.release().await?,
            "claims" => return self.claims(request).await,
            "campaign" => {
                let value = given(request.value.as_ref().and_then(Latin::utf8))?;
                let elected = self.election(request)?.campaign(value).await.map_err(wait_failure)?;
                let answer = json!({"token": elected.token().0.to_string()});
                return self.locks.add(lock.as_ref(), elected).map(|()| answer);
            }
            "leader" => return Ok(leader(self.election(request)?.leader().await?)),
            "observe" => self.subscribe(request, Subscription::Leaders(self.election(request)?.observe()))?,
            "consume" => {
                let member = GroupMember::join(&self.keyspace(request)?, request).await?;
                self.consumers.add(consumer.as_ref(), member)?;
            }
            "receive" => return self.consumers.get(consumer.as_ref())?.receive().await,
            "acknowledge" => self.consumers.get(consumer.as_ref())?.acknowledge().await?,
            "leave" => self.consumers.get(consumer.as_ref())?.leave().await,
            "version" => return Ok(json!({"version": kv_client::VERSION})),
            "lost" if lock.is_some() => self.locks.get(lock.as_ref())?.lost().await,
            "lost" => self.leases.get(lease.as_ref())?.lost().await,
            _ => {
                let lease = lease.as_ref().map(|name| self.leases.get(Some(name))).transpose()?.map(|lease| lease.id());
                let guard = request.guard.as_ref().map(|name| self.locks.get(Some(name))).transpose()?;
                return data::obey(&self.keyspace(request)?, request, lease, guard.as_deref()).await;
            }
        }
        Ok(json!({}))
    }

    fn keyspace(&self, request: &Request) -> Answer<Keyspace> {
        Ok(self.clients.get(request.client.as_ref())?.keyspace(request.keyspace.as_deref().unwrap_or("default")))
    }

    fn election(&self, request: &Request) -> Answer<Election> {
        let election = self.keyspace(request)?.election(given(request.name.as_ref())?);
        Ok(request.ttl().into_iter().fold(election, Election::ttl))
    }

    fn subscribe(&self, request: &Request, stream: Subscription) -> Answer<()> {
        self.watches.add(request.watch.as_ref(), (Some(stream).into(), CancellationToken::new()))
    }

    async fn connect(&self, request: &Request) -> Answer {
        let mut builder = Client::builder().endpoints(request.endpoints.clone()).compression(request.compression);
        builder = request.timeout().into_iter().fold(builder, |builder, timeout| builder.timeout(timeout));
        if let Some(ms) = request.connect_timeout_ms {
            builder = builder.connect_timeout(Duration::from_millis(ms));
        }
        if let Some(ms) = request.attempt_timeout_ms {
            builder = builder.attempt_timeout(Duration::from_millis(ms));
        }
        builder = request.cluster_id.iter().fold(builder, |builder, id| builder.cluster_id(id));
        if let Some(pem) = &request.ca {
            let shows = request.certificate.as_ref().zip(request.private_key.as_ref());
            let shows = shows.map(|(chain, key)| Certified::from_pem(chain.as_bytes(), key.as_bytes())).transpose();
            let tls = shows.and_then(|shows| Connector::new(Trust::roots(pem.as_bytes())?, shows));
            builder = builder.tls(tls.map_err(|error| Failure::broken(error.to_string()))?);
        }
        let password = request.user.as_ref().zip(request.password.as_ref());
        let password = password.map(|(user, password)| Credentials::password(user, password));
        let bearer = request.bearer.as_ref().map(Credentials::token);
        let token_file = request.token_file.as_ref().map(Credentials::token_file);
        builder = builder.credentials(bearer.or(token_file).or(password).unwrap_or_default());
        let client = builder.build().await.map_err(|error| {
            let is_silent = matches!(error, kv_client::Error::Connection { .. });
            let failure = Failure::from(error);
            if is_silent { Failure { reason: "UNREACHABLE".to_owned(), ..failure } } else { failure }
        })?;
        let answer = json!({"cluster_id": client.cluster_id()});
        self.clients.add(request.client.as_ref(), client).map(|()| answer)
    }

    async fn watch(&self, request: &Request) -> Answer {
        let watch = self.keyspace(request)?.watch();
        let mut watch = match (&request.key, &request.prefix, &request.start, &request.end) {
            (Some(key), ..) => watch.key(key),
            (_, Some(prefix), ..) => watch.prefix(prefix),
            (_, _, None, None) => watch,
            (_, _, start, end) => watch.range(&start.clone().unwrap_or_default(), &end.clone().unwrap_or_default()),
        };
        watch = if request.keys_only { watch.keys_only() } else { watch };
        watch = if request.previous { watch.previous() } else { watch };
        if let Some(after) = &request.after {
            let byte = |at| u8::from_str_radix(after.get(at..at + 2)?, 16).ok();
            let bytes: Option<Vec<u8>> = (0..after.len()).step_by(2).map(byte).collect();
            watch = watch.after(given(bytes.and_then(WatchPosition::from_bytes))?);
        }
        watch = request.after_version.into_iter().fold(watch, |watch, version| watch.after_version(version.0));
        let stream = watch.await?;
        let answer = json!({"position": position(&stream)});
        self.subscribe(request, Subscription::Changes(stream)).map(|()| answer)
    }

    async fn next(&self, request: &Request) -> Answer {
        let (stream, stopped) = &*self.watches.get(request.watch.as_ref())?;
        let mut stream = stream.lock().await;
        Ok(match stream.as_mut() {
            Some(Subscription::Changes(stream)) => {
                let commit = stopped.run_until_cancelled(stream.try_next()).await.transpose().map_err(wait_failure)?;
                let events = commit.flatten().map(|commit| events(&commit.events, &commit.previous));
                json!({"events": events, "position": position(stream)})
            }
            Some(Subscription::Leaders(stream)) => {
                let next = stopped.run_until_cancelled(stream.try_next()).await.transpose().map_err(wait_failure)?;
                leader(next.flatten().flatten())
            }
            None if request.op == "next_leader" => leader(None),
            None => json!({"events": null}),
        })
    }

    async fn lock(&self, request: &Request) -> Answer {
        let mut claim = self.keyspace(request)?.lock(given(request.name.as_ref())?);
        claim = match request.mode.as_deref().unwrap_or("exclusive") {
            "exclusive" => claim,
            "shared" => claim.shared(),
            among => claim.among(given(among.strip_prefix("among:").and_then(|most| most.parse().ok()))?),
        };
        claim = request.owner.iter().fold(claim, |claim, owner| claim.owner(owner));
        claim = request.ttl().into_iter().fold(claim, |claim, ttl| claim.ttl(ttl));
        let lock = match request.wait_ms {
            Some(ms) => claim.within(Duration::from_millis(ms)).await.map_err(wait_failure)?,
            None => Some(claim.await.map_err(wait_failure)?),
        };
        let answer = json!({"token": lock.as_ref().map(|lock| lock.token().0.to_string())});
        lock.map_or(Ok(()), |lock| self.locks.add(request.lock.as_ref(), lock)).map(|()| answer)
    }

    async fn claims(&self, request: &Request) -> Answer {
        let claims = self.keyspace(request)?.lock(given(request.name.as_ref())?).claims().await?;
        let claim = |claim: &kv_client::LockClaim| {
            let mode = match claim.mode {
                LockMode::Exclusive => "exclusive".to_owned(),
                LockMode::Shared => "shared".to_owned(),
                LockMode::Among(most) => format!("among:{most}"),
            };
            json!({"owner": claim.owner, "mode": mode, "token": claim.token.0.to_string(), "holds": claim.holds})
        };
        Ok(json!({"claims": claims.iter().map(claim).collect::<Vec<_>>()}))
    }
}

fn position(stream: &WatchStream) -> String {
    stream.position().to_bytes().iter().map(|byte| format!("{byte:02x}")).collect()
}

fn leader(leader: Option<Leader>) -> Value {
    let fields = |leader: Leader| json!({"value": text(leader.value.as_bytes()), "token": leader.token.0.to_string()});
    json!({"leader": leader.map(fields)})
}
