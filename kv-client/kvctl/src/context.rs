//! What every command works with: the client, the options, the output; and the reads many commands share.
//!
//! Invariants: whoever ends a command before its end learns what may have become of it.
//!
//! Not here: retries and routes (kv-client).

pub(crate) mod trust;
pub(crate) mod logins;
pub(crate) mod options;
pub(crate) mod signals;

use std::cell::RefCell;
use std::time::Duration;

use bytes::Bytes;
use kv_client::connection::Credentials;
use kv_client::tls::connector::Connector;
use kv_client::{Client, Consistency, Keyspace};
use kv_proto::address;
use kv_proto::pb::admin::v1::{
    Action, ListActionsRequest, ListNodesRequest, ListShardsRequest, NodeListing, ShardListing,
};
use kv_proto::timestamp::Timestamp;
use kv_view::human;
use kv_view::shards::{Kinds, kinds};

use crate::context::options::{Global, Promise};
use crate::context::signals::{JobSignals, Session};
use crate::io::exit::{Exit, Explain as _, Failure};
use crate::io::output::Output;

/// How long a snapshot of now can be read: a scan of much data takes its time.
const SNAPSHOT_KEPT: Duration = Duration::from_secs(600);

/// What every command works with.
pub(crate) struct Context {
    /// Connects when first used.
    pub(crate) client: Client,
    /// As given.
    pub(crate) global: Global,
    /// What secures its connections.
    pub(crate) tls: Connector,
    /// Who it is.
    pub(crate) credentials: Credentials,
    /// Where results go.
    pub(crate) output: Output,
    /// Whether this command is one of many.
    pub(crate) session: Session,
    /// What to say if the command is ended now; None where nothing was changed.
    if_stopped: RefCell<Option<Failure>>,
}

/// Of the cluster that is meant.
pub(crate) fn client(global: &Global, tls: &Connector, credentials: Credentials) -> Result<Client, Failure> {
    let mut client = Client::builder().endpoints(global.endpoints.clone()).keyspace(&global.keyspace);
    if let Some(id) = global.cluster_id.as_deref().filter(|id| !id.is_empty()) {
        client = client.cluster_id(id);
    }
    let client = client.timeout(global.timeout).tls(tls.clone()).credentials(credentials);
    client.build_lazy().map_err(|error| error.read(""))
}

impl Context {
    /// Fails only if an endpoint is no address.
    pub(crate) fn new(mut global: Global, session: Session) -> Result<Self, Failure> {
        let output = Output::detect(global.format(), global.color);
        let known = trust::login(&global)?;
        if let Some(known) = known.as_ref().filter(|_| !global.names_endpoints) {
            global.endpoints.clone_from(&known.endpoints);
        }
        let endpoints = address::list(global.endpoints.iter().map(String::as_str));
        global.endpoints = endpoints.map_err(|fault| Failure::usage(format!("endpoint {fault}")))?;
        let tls = trust::connector(&global, known.as_ref())?;
        let credentials = trust::credentials(&global, known.as_ref())?;
        let client = client(&global, &tls, credentials.clone())?;
        Ok(Self { client, global, tls, credentials, output, session, if_stopped: RefCell::default() })
    }

    /// For a command that contacts no cluster. It reads no CA, secret or token: these files may not exist yet.
    pub(crate) fn offline(global: Global, session: Session) -> Result<Self, Failure> {
        let output = Output::detect(global.format(), global.color);
        let (tls, credentials) = (Connector::default(), Credentials::default());
        let client = client(&global, &tls, credentials.clone())?;
        Ok(Self { client, global, tls, credentials, output, session, if_stopped: RefCell::default() })
    }

    /// The same connections with the options of another command line.
    pub(crate) fn with(&self, global: Global) -> Result<Self, Failure> {
        let who = |global: &Global| {
            let secret = (global.cluster_secret.clone(), global.secret_use);
            (global.tls_ca.clone(), secret, global.user.clone(), global.context.clone())
        };
        let connects =
            |global: &Global| (global.endpoints.clone(), global.cluster_id.clone(), global.timeout, who(global));
        if connects(&global) != connects(&self.global) {
            return Self::new(global, self.session);
        }
        let output = Output::detect(global.format(), global.color);
        let (client, tls, credentials) = (self.client.clone(), self.tls.clone(), self.credentials.clone());
        Ok(Self { client, global, tls, credentials, output, session: self.session, if_stopped: RefCell::default() })
    }

    /// Does the work until it is done or somebody ends it.
    pub(crate) async fn unless_stopped<T>(&self, work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
        self.unless(signals::requested(self.session), work).await
    }

    /// Does the work until it is done or `stop` is ready.
    pub(crate) async fn unless<T>(
        &self,
        stop: impl Future<Output = Exit>,
        work: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        tokio::select! {
            biased;
            done = work => done,
            exit = stop => Err(self.cut_short(exit)),
        }
    }

    /// Waits until abandoned lock claims are withdrawn, or for another signal. The shell's prompt would not drive these requests.
    ///
    /// Returns the command's result, unless a late signal has to end the shell.
    pub(crate) async fn finish_job(
        &self,
        mut signals: JobSignals,
        done: Result<Exit, Failure>,
    ) -> Result<Exit, Failure> {
        tokio::select! {
            biased;
            signal = signals.next() => done.map(|exit| if self.session == Session::None { exit } else { signal }),
            () = self.client.finish_releases() => done,
        }
    }

    fn cut_short(&self, exit: Exit) -> Failure {
        self.if_stopped.borrow().clone().unwrap_or_else(|| Failure::interrupted("interrupted")).ending(exit)
    }

    /// Says from now on what became of the command if somebody ends it.
    pub(crate) fn if_stopped(&self, failure: Failure) {
        self.if_stopped.replace(Some(failure));
    }

    /// Waits for the answer to a write.
    pub(crate) async fn write<T>(
        &self,
        doing: &str,
        call: impl IntoFuture<Output = kv_client::Result<T>>,
    ) -> Result<T, Failure> {
        self.writing(doing, call).await.map_err(|error| error.write(doing))
    }

    /// Names nodes that do not know a change of rights yet.
    pub(crate) fn note_unreached(&self, nodes: &[u64]) {
        if !nodes.is_empty() {
            let who = human::nodes(nodes);
            self.output
                .note(&format!("{who} did not answer within a second, and may go on with the rights from before"));
        }
    }

    /// Waits for something that writes: whoever interrupts it is told that it may be done all the same.
    pub(crate) async fn writing<T>(&self, doing: &str, call: impl IntoFuture<Output = T>) -> T {
        self.if_stopped(Failure::interrupted_write(doing));
        let done = call.await;
        self.if_stopped.take();
        done
    }

    /// The keyspace that keys belong to.
    pub(crate) fn here(&self) -> Keyspace {
        self.client.keyspace(&self.global.keyspace)
    }

    /// A key as written on the command line.
    pub(crate) fn key(&self, text: &str) -> Result<Bytes, Failure> {
        self.global.key_encoding.decode("key", text)
    }

    /// A key for people.
    pub(crate) fn show_key(&self, key: &[u8]) -> String {
        self.global.key_encoding.show(key)
    }

    /// What reads promise. A snapshot of now is taken for each command.
    pub(crate) async fn consistency(&self) -> Result<Consistency, Failure> {
        Ok(match self.global.consistency {
            Promise::Linearizable => Consistency::Linearizable,
            Promise::Lease => Consistency::Lease,
            Promise::Stale(max) => Consistency::Stale { max: max.unwrap_or_default() },
            Promise::Snapshot(at) => Consistency::Snapshot { at: Timestamp(at) },
            Promise::Now => {
                let snapshot = self.here().snapshot().keep(SNAPSHOT_KEPT).await;
                Consistency::Snapshot { at: snapshot.map_err(|error| error.read("take a snapshot"))?.timestamp() }
            }
        })
    }

    /// The admin interface at any endpoint.
    pub(crate) fn admin(&self) -> kv_client::Admin<kv_client::latest::Latest> {
        self.client.admin().latest()
    }

    /// All nodes, with what each says of itself.
    pub(crate) async fn nodes(&self) -> Result<Vec<NodeListing>, Failure> {
        let response = self.admin().list_nodes(ListNodesRequest {}).await;
        let mut nodes = response.map_err(|error| error.read("list nodes"))?.nodes;
        nodes.sort_by_key(|listing| listing.node.as_ref().map(|node| node.node_id));
        Ok(nodes)
    }

    /// Shards of a keyspace (empty: all), or one shard (0: all).
    pub(crate) async fn shards(&self, keyspace: &str, shard_id: u64) -> Result<Vec<ShardListing>, Failure> {
        let request = ListShardsRequest { keyspace: keyspace.to_owned(), shard_id };
        Ok(self.admin().list_shards(request).await.map_err(|error| error.read("list shards"))?.shards)
    }

    /// Long actions.
    pub(crate) async fn actions(&self, running: bool) -> Result<Vec<Action>, Failure> {
        let response = self.admin().list_actions(ListActionsRequest { running }).await;
        Ok(response.map_err(|error| error.read("list actions"))?.actions)
    }

    /// Kind of each keyspace by id.
    pub(crate) async fn kinds(&self) -> Result<Kinds, Failure> {
        Ok(kinds(self.keyspaces().await?.iter().filter_map(|listing| listing.keyspace.as_ref())))
    }
}
