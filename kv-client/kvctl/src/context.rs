//! The state that every command runs with (client, global options and output), and cluster queries that many commands
//! share.
//!
//! Invariants: the error of an interrupted command says whether it may have taken effect.
//!
//! Not here: retries and routing (kv-client).

mod confirmation;
mod keyspaces;
mod source;
pub(crate) mod trust;
pub(crate) mod logins;
pub(crate) mod options;
pub(crate) mod signals;

use std::cell::RefCell;
use std::time::Duration;

use bytes::Bytes;
use kv_client::connection::Credentials;
use kv_client::tls::connector::Connector;
use kv_client::{Client, Consistency, Keyspace, SnapshotGuard};
use kv_proto::address;
use kv_proto::pb::admin::v1::{
    Action, Catalog, GetCatalogRequest, KeyspaceListing, ListActionsRequest, ListKeyspacesRequest, ListNodesRequest,
    ListShardsRequest, NodeListing, ShardListing,
};
use kv_proto::timestamp::Timestamp;
use kv_view::human;
use kv_view::nodes::is_member;
use kv_view::shards::{Kinds, kinds};

use crate::context::options::{CompressionArg, ConsistencyArg, GlobalOptions};
use crate::context::signals::{JobSignals, Session};
use crate::io::exit::{Exit, Explain as _, Failure};
use crate::io::output::Output;

/// How long `--consistency snapshot:now` pins its snapshot. A large scan can take minutes.
pub(crate) const SNAPSHOT_PIN_DURATION: Duration = Duration::from_secs(600);

/// How long a command waits for the release of its snapshots. Otherwise they expire.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

/// The state that a command runs with.
pub(crate) struct Context {
    /// Connects when first used.
    pub(crate) client: Client,
    /// The global options.
    pub(crate) global: GlobalOptions,
    /// The TLS configuration of all connections.
    pub(crate) tls: Connector,
    /// The credentials sent with each request.
    pub(crate) credentials: Credentials,
    /// The printer for results and notes.
    pub(crate) output: Output,
    /// Whether the command runs alone, in a script or in the interactive shell.
    pub(crate) session: Session,
    /// The failure to report if a signal arrives now; `None` if nothing was changed.
    if_stopped: RefCell<Option<Failure>>,
    /// The snapshot that the running command took for `snapshot:now`.
    snapshot: RefCell<Option<SnapshotGuard>>,
    /// Replaces the selected keyspace while a [`KeyspaceBinding`] exists.
    bound: RefCell<Option<Keyspace>>,
}

/// Keeps the requests of [`Context::here`] from reaching a later keyspace of the same name, until it is dropped.
#[must_use]
pub(crate) struct KeyspaceBinding<'a>(&'a Context);

impl Drop for KeyspaceBinding<'_> {
    fn drop(&mut self) {
        self.0.bound.take();
    }
}

/// Nodes at their connection limit keep a reserve for this program.
const USER_AGENT: &str = concat!("kvctl/", env!("CARGO_PKG_VERSION"));

/// Creates a client for the endpoints in `global`. It connects on first use.
pub(crate) fn client(global: &GlobalOptions, tls: &Connector, credentials: Credentials) -> Result<Client, Failure> {
    let mut client = Client::builder().endpoints(global.endpoints.clone()).keyspace(&global.keyspace);
    if let Some(id) = global.cluster_id.as_deref().filter(|id| !id.is_empty()) {
        client = client.cluster_id(id);
    }
    let client = client.user_agent(USER_AGENT).compression(global.compression == Some(CompressionArg::Zstd));
    let client = client.timeout(global.timeout).tls(tls.clone()).credentials(credentials);
    client.build_lazy().map_err(|error| error.read(""))
}

impl Context {
    /// Resolves the endpoints, CA and credentials, without connecting.
    pub(crate) fn new(mut global: GlobalOptions, session: Session) -> Result<Self, Failure> {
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
        Ok(Self {
            client,
            global,
            tls,
            credentials,
            output,
            session,
            if_stopped: RefCell::default(),
            snapshot: RefCell::default(),
            bound: RefCell::default(),
        })
    }

    /// Creates a context for a command that contacts no cluster. Reads no CA, secret or token, since these files may
    /// not exist yet.
    pub(crate) fn offline(global: GlobalOptions, session: Session) -> Result<Self, Failure> {
        let output = Output::detect(global.format(), global.color);
        let tls = Connector::default();
        let credentials = Credentials::default();
        let client = client(&global, &tls, credentials.clone())?;
        Ok(Self {
            client,
            global,
            tls,
            credentials,
            output,
            session,
            if_stopped: RefCell::default(),
            snapshot: RefCell::default(),
            bound: RefCell::default(),
        })
    }

    /// Returns a context with other options. Reuses the connections if the connection options are unchanged.
    pub(crate) fn with(&self, global: GlobalOptions) -> Result<Self, Failure> {
        let identity = |global: &GlobalOptions| {
            let secret = (global.cluster_secret.clone(), global.secret_use);
            (global.tls_ca.clone(), secret, global.user.clone(), global.context.clone())
        };
        let connects = |global: &GlobalOptions| {
            (global.endpoints.clone(), global.cluster_id.clone(), global.timeout, global.compression, identity(global))
        };
        if connects(&global) != connects(&self.global) {
            return Self::new(global, self.session);
        }
        let output = Output::detect(global.format(), global.color);
        let client = self.client.clone();
        let tls = self.tls.clone();
        let credentials = self.credentials.clone();
        Ok(Self {
            client,
            global,
            tls,
            credentials,
            output,
            session: self.session,
            if_stopped: RefCell::default(),
            snapshot: RefCell::default(),
            bound: RefCell::default(),
        })
    }

    /// Runs `work` until it completes or a signal stops the command.
    pub(crate) async fn unless_stopped<T>(&self, work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
        self.unless(signals::requested(self.session), work).await
    }

    /// Runs `work` until it completes or `stop` is ready.
    pub(crate) async fn unless<T>(
        &self,
        stop: impl Future<Output = Exit>,
        work: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        tokio::select! {
            biased;
            done = work => done,
            exit = stop => Err(self.interruption(exit)),
        }
    }

    /// Waits until abandoned lock claims are withdrawn, or for another signal. The shell's prompt would not drive these
    /// requests.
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

    fn interruption(&self, exit: Exit) -> Failure {
        self.if_stopped.borrow().clone().unwrap_or_else(|| Failure::interrupted("interrupted")).ending(exit)
    }

    /// Sets the failure to report if a signal stops the command from now on.
    pub(crate) fn if_stopped(&self, failure: Failure) {
        self.if_stopped.replace(Some(failure));
    }

    /// Awaits the response to a write. `doing` names the operation in error messages.
    pub(crate) async fn write<T>(
        &self,
        doing: &str,
        call: impl IntoFuture<Output = kv_client::Result<T>>,
    ) -> Result<T, Failure> {
        self.writing(doing, call).await.map_err(|error| error.write(doing))
    }

    /// Warns about nodes that have not confirmed a permission change.
    pub(crate) fn note_unreached(&self, nodes: &[u64]) {
        if !nodes.is_empty() {
            let names = human::nodes(nodes);
            self.output
                .note(&format!("{names} did not respond within a second and may still use the previous permissions"));
        }
    }

    /// Warns that a query lacks the records of unreachable nodes.
    pub(crate) fn note_missing(&self, nodes: &[u64]) {
        if !nodes.is_empty() {
            self.output.note(&format!("the result is incomplete: {} did not respond", human::nodes(nodes)));
        }
    }

    /// Awaits a write. If a signal interrupts it, the outcome is reported as unknown.
    pub(crate) async fn writing<T>(&self, doing: &str, call: impl IntoFuture<Output = T>) -> T {
        self.if_stopped(Failure::interrupted_write(doing));
        let done = call.await;
        self.if_stopped.take();
        done
    }

    /// Returns the selected keyspace.
    pub(crate) fn here(&self) -> Keyspace {
        self.bound.borrow().clone().unwrap_or_else(|| self.client.keyspace(&self.global.keyspace))
    }

    /// Binds [`Self::here`] to the keyspace that has the name now. If no node says which that is, it follows the name.
    pub(crate) async fn bind_keyspace(&self) -> KeyspaceBinding<'_> {
        let keyspace = self.here();
        let bound = keyspace.routes().await.ok().map(|routes| keyspace.bound_to(&routes));
        self.bound.replace(bound);
        KeyspaceBinding(self)
    }

    /// Returns the keyspaces selected by `--only` or by the global keyspace option. An empty list means all.
    pub(crate) fn chosen(&self, only: &[String]) -> Result<Vec<String>, Failure> {
        match (self.global.names_keyspace, only) {
            (true, []) => Ok(vec![self.global.keyspace.clone()]),
            (true, [one]) if *one == self.global.keyspace => Ok(only.to_vec()),
            (true, _) => Err(Failure::usage("--only conflicts with the keyspace set by -k or KV_KEYSPACE")),
            (false, _) => Ok(only.to_vec()),
        }
    }

    /// Lists the cluster's keyspaces.
    pub(crate) async fn keyspaces(&self) -> Result<Vec<KeyspaceListing>, Failure> {
        let response = self.admin().list_keyspaces(ListKeyspacesRequest {}).await;
        Ok(response.map_err(|error| error.read("list keyspaces"))?.keyspaces)
    }

    /// Decodes a key argument according to `--key-encoding`.
    pub(crate) fn key(&self, text: &str) -> Result<Bytes, Failure> {
        self.global.key_encoding.decode("key", text)
    }

    /// Formats a key according to `--key-encoding`.
    pub(crate) fn show_key(&self, key: &[u8]) -> String {
        self.global.key_encoding.show(key)
    }

    /// Returns the read consistency. For `snapshot:now`, each command takes a new snapshot.
    pub(crate) async fn consistency(&self) -> Result<Consistency, Failure> {
        Ok(match self.global.consistency {
            ConsistencyArg::Linearizable => Consistency::Linearizable,
            ConsistencyArg::Lease => Consistency::Lease,
            ConsistencyArg::Stale(max) => Consistency::Stale { max: max.unwrap_or_default() },
            ConsistencyArg::Snapshot(at) => Consistency::Snapshot { at: Timestamp(at) },
            ConsistencyArg::Now => {
                let guard = self.here().snapshot_guard("kvctl");
                let snapshot = guard.snapshot().keep(SNAPSHOT_PIN_DURATION).await;
                self.snapshot.replace(Some(guard));
                Consistency::Snapshot { at: snapshot.map_err(|error| error.read("take a snapshot"))?.timestamp() }
            }
        })
    }

    /// Leaves the snapshot of `snapshot:now` to expire, because the command prints its timestamp for later commands.
    pub(crate) fn keep_snapshot(&self) {
        if let Some(mut guard) = self.snapshot.take() {
            guard.detach();
        }
    }

    /// Waits until the snapshots of a command that has ended are released.
    pub(crate) async fn release_snapshots(&self) {
        drop(self.snapshot.take());
        let _ = tokio::time::timeout(RELEASE_TIMEOUT, self.client.finish_releases()).await;
    }

    /// Returns an admin client that uses any endpoint.
    pub(crate) fn admin(&self) -> kv_client::Admin<kv_client::latest::Latest> {
        self.client.admin().latest()
    }

    /// Reads one node's copy of the catalog.
    pub(crate) async fn catalog(&self) -> Result<Catalog, Failure> {
        let response = self.admin().get_catalog(GetCatalogRequest {}).await;
        Ok(response.map_err(|error| error.read("read the catalog"))?.catalog.unwrap_or_default())
    }

    /// Lists all nodes with their self-reported status, ordered by ID.
    pub(crate) async fn nodes(&self) -> Result<Vec<NodeListing>, Failure> {
        let response = self.admin().list_nodes(ListNodesRequest {}).await;
        let mut nodes = response.map_err(|error| error.read("list nodes"))?.nodes;
        nodes.sort_by_key(|listing| listing.node.as_ref().map(|node| node.node_id));
        Ok(nodes)
    }

    /// Lists the nodes that are neither removed nor lost.
    pub(crate) async fn members(&self) -> Result<Vec<NodeListing>, Failure> {
        Ok(self.nodes().await?.into_iter().filter(is_member).collect())
    }

    /// Lists shards, filtered by `keyspace` unless it is empty and by `shard_id` unless it is 0.
    pub(crate) async fn shards(&self, keyspace: &str, shard_id: u64) -> Result<Vec<ShardListing>, Failure> {
        let request = ListShardsRequest { keyspace: keyspace.to_owned(), shard_id };
        Ok(self.admin().list_shards(request).await.map_err(|error| error.read("list shards"))?.shards)
    }

    /// Lists all actions, or only the running ones.
    pub(crate) async fn actions(&self, running: bool) -> Result<Vec<Action>, Failure> {
        let response = self.admin().list_actions(ListActionsRequest { running }).await;
        Ok(response.map_err(|error| error.read("list actions"))?.actions)
    }

    /// Returns the kind (hash or range) of each keyspace, by ID.
    pub(crate) async fn kinds(&self) -> Result<Kinds, Failure> {
        Ok(kinds(self.keyspaces().await?.iter().filter_map(|listing| listing.keyspace.as_ref())))
    }
}
