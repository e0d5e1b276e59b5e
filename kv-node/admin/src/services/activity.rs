//! `kv.admin.v1.ActivityService`: gathers recent and slow requests, events and traffic statistics from all nodes.
//!
//! Invariants: an unreachable node is listed in the response, and delays a query to it by at most one second.
//!
//! Not here: recording requests and explaining their latency (`observe::activity`).

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use kv_node_base::config::live;
use kv_node_base::time::now_ms;
use kv_node_state::node::NodeShared;
use kv_node_state::node::history::COPIED_MS;
use kv_node_state::observe::activity::explain::{NodeEvents, explain, window};
use kv_node_state::observe::activity::record::RequestId;
use kv_node_state::observe::activity::series::{self, STEPS, TICK_MS, TICKS_MAX, Window};
use kv_node_state::observe::activity::{attempts, events};
use kv_node_state::security::access::caller::Caller;
use kv_proto::errors::ServiceError;
use kv_proto::ids::{KeyspaceId, NodeId, ShardId};
use kv_proto::levels;
use kv_proto::pb::admin::v1::activity_service_server::ActivityService;
use kv_proto::pb::admin::v1::{
    ExplainRequest, ExplainResponse, FetchHistoryRequest, FetchHistoryResponse, GetActivityRequest,
    GetActivityResponse, GetQueryStatsRequest, GetQueryStatsResponse, ListClusterEventsRequest,
    ListClusterEventsResponse, ListEventsRequest, ListEventsResponse, ListRequestsRequest, ListRequestsResponse,
    RequestRecord,
};
use kv_proto::rpc::Rpc;
use tonic::{Request, Response, Status};

use super::query_stats;

/// Default and maximum number of records in a response.
const LIMIT: u32 = 20;
const LIMIT_MAX: u32 = 1000;
/// Maximum number of retried requests per listing whose attempts are collected from other nodes.
const FOLLOWED_MAX: usize = 20;
/// Each of a node's four neighbours reports its outage.
const REPORTS_PER_EVENT: u32 = 4;
/// Timeout for querying a node, which responds from memory.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);

type RpcResult<T> = Result<Response<T>, Status>;

fn limit(asked: u32) -> Result<usize, ServiceError> {
    match asked {
        0 => Ok(LIMIT as usize),
        1..=LIMIT_MAX => Ok(asked as usize),
        _ => Err(ServiceError::invalid("limit", format!("is {asked}; at most {LIMIT_MAX}"))),
    }
}

/// The implementation of `ActivityService`.
pub struct ActivityApi(pub Arc<NodeShared>);

impl ActivityApi {
    /// Queries the selected nodes. Returns their responses, and the nodes that did not respond.
    async fn ask<M: Rpc>(&self, is_meant: impl Fn(u64) -> bool, message: &M) -> (Vec<(u64, M::Response)>, Vec<u64>) {
        let mut nodes: Vec<u64> =
            self.0.view.load().members().map(|node| node.node_id).filter(|node| is_meant(*node)).collect();
        let ask = |node: u64| async move {
            Some((node, self.0.peers.call(NodeId(node), message.clone(), QUERY_TIMEOUT).await?))
        };
        let answers: Vec<_> = join_all(nodes.iter().copied().map(ask)).await.into_iter().flatten().collect();
        nodes.retain(|node| answers.iter().all(|(answered, _)| answered != node));
        (answers, nodes)
    }

    async fn requests(&self, asked: ListRequestsRequest) -> Result<ListRequestsResponse, ServiceError> {
        let limit = limit(asked.limit)?;
        let id: Option<RequestId> = (!asked.id.is_empty()).then(|| asked.id.parse()).transpose()?;
        let (mut requests, unreached_node_ids): (Vec<RequestRecord>, _) = if asked.only_own {
            let activity = &self.0.activity;
            let view = self.0.view.load();
            let found = match id {
                Some(id) => activity.find(id),
                None if asked.recent => activity.recent(limit),
                None => activity.slowest(limit),
            };
            (found.iter().map(|one| one.to_pb(self.0.node(), &view)).collect(), Vec::new())
        } else {
            let may_know = |node| !matches!(id, Some(RequestId::Numbered(own, _)) if own.0 != node);
            let (answers, unreachable) =
                self.ask(may_know, &ListRequestsRequest { only_own: true, ..asked.clone() }).await;
            (answers.into_iter().flat_map(|(_, answer)| answer.requests).collect(), unreachable)
        };
        requests.sort_by_key(|record| Reverse(if asked.recent { record.began_us } else { record.took_us }));
        let is_by_slowness = id.is_none() && !asked.recent;
        if is_by_slowness {
            let mut listed = BTreeSet::new();
            requests.retain(|record| listed.insert(record.id.clone()));
        }
        requests.truncate(limit);
        if is_by_slowness && !asked.only_own {
            let retried =
                requests.iter_mut().filter(|record| record.stages.iter().any(|stage| stage.name == attempts::STAGE));
            join_all(retried.take(FOLLOWED_MAX).map(|record| self.follow(record, &unreached_node_ids))).await;
            requests.sort_by_key(|record| Reverse(record.took_us));
        }
        Ok(ListRequestsResponse { requests, unreached_node_ids })
    }

    /// Adds the attempts that the shard's other nodes recorded, since a client that searches for the leader tries
    /// several.
    async fn follow(&self, request: &mut RequestRecord, unreachable: &[u64]) {
        let mut nodes = BTreeSet::from([NodeId(request.node_id)]);
        nodes.extend(self.0.view.load().shard(ShardId(request.shard_id)).into_iter().flat_map(|shard| shard.nodes()));
        let asked = ListRequestsRequest { id: request.id.clone(), limit: LIMIT_MAX, only_own: true, recent: false };
        let (answers, _) = self.ask(|node| nodes.contains(&NodeId(node)) && !unreachable.contains(&node), &asked).await;
        let records: Vec<_> = answers.into_iter().flat_map(|(_, answer)| answer.requests).collect();
        let whole = attempts::Request::all(&records).first().map(attempts::Request::to_pb);
        if let Some(whole) = whole.filter(|whole| whole.took_us >= request.took_us) {
            *request = whole;
        }
    }
}

#[tonic::async_trait]
impl ActivityService for ActivityApi {
    async fn list_requests(&self, request: Request<ListRequestsRequest>) -> RpcResult<ListRequestsResponse> {
        Ok(Response::new(self.requests(request.into_inner()).await?))
    }

    async fn explain(&self, request: Request<ExplainRequest>) -> RpcResult<ExplainResponse> {
        let id = request.get_ref().id.parse::<RequestId>()?.to_string();
        let ListRequestsResponse { requests, mut unreached_node_ids } =
            self.requests(ListRequestsRequest { id, limit: LIMIT_MAX, ..Default::default() }).await?;
        let view = self.0.view.load_full();
        let (since_us, until_us) = window(&requests);
        let shards = requests.iter().filter_map(|record| view.shard(ShardId(record.shard_id)));
        let holders: BTreeSet<NodeId> = shards.flat_map(|shard| shard.nodes()).collect();
        let is_witness = |node| holders.contains(&NodeId(node)) && !unreached_node_ids.contains(&node);
        let (answers, unreachable) = self.ask(is_witness, &ListEventsRequest { since_us, until_us }).await;
        unreached_node_ids.extend(unreachable);
        let witnesses: Vec<_> =
            answers.into_iter().map(|(node, answer)| NodeEvents { node, events: answer.events }).collect();
        let slow = live::apply(&self.0.config, &view.catalog().settings).slow_request;
        Ok(Response::new(ExplainResponse { unreached_node_ids, ..explain(requests, &witnesses, slow) }))
    }

    async fn list_events(&self, request: Request<ListEventsRequest>) -> RpcResult<ListEventsResponse> {
        let ListEventsRequest { since_us, until_us } = request.into_inner();
        Ok(Response::new(ListEventsResponse { events: self.0.host.context().timeline().events(since_us, until_us) }))
    }

    async fn list_cluster_events(
        &self,
        request: Request<ListClusterEventsRequest>,
    ) -> RpcResult<ListClusterEventsResponse> {
        let asked = request.into_inner();
        let limit = limit(asked.limit)?;
        let (mut events, unreached_node_ids) = if asked.only_own {
            (self.0.activity.history.lock().events(), Vec::new())
        } else {
            let transport = self.0.host.context().transport();
            let has_events = |node| transport.known_level(NodeId(node)).is_none_or(|level| level >= levels::HISTORY);
            // Several reports may merge into one event, so the nodes return more than the limit.
            let own =
                ListClusterEventsRequest { limit: (limit as u32 * REPORTS_PER_EVENT).min(LIMIT_MAX), only_own: true };
            let (answers, unreachable) = self.ask(has_events, &own).await;
            (events::merge(answers.into_iter().flat_map(|(_, answer)| answer.events).collect()), unreachable)
        };
        events.sort_by_key(|event| Reverse(event.time_ms));
        events.truncate(limit);
        Ok(Response::new(ListClusterEventsResponse { events, unreached_node_ids }))
    }

    async fn get_query_stats(&self, request: Request<GetQueryStatsRequest>) -> RpcResult<GetQueryStatsResponse> {
        let view = self.0.view.load_full();
        let caller = request.extensions().get::<Caller>().cloned().unwrap_or_default();
        let permissions = self.0.authenticate(&caller, &view).map_err(ServiceError::from)?;
        let window_seconds = query_stats::window(request.get_ref().window_seconds)?;
        let mut stats = if request.get_ref().only_own {
            query_stats::own(&self.0, window_seconds)
        } else {
            let (answers, missing) = self.ask(|_| true, &GetQueryStatsRequest { window_seconds, only_own: true }).await;
            let total = query_stats::sum(answers.into_iter().map(|(_, answer)| answer));
            let (older_node_ids, unreached_node_ids) =
                missing.into_iter().partition(|node| query_stats::is_older(&self.0, NodeId(*node)));
            GetQueryStatsResponse { window_seconds, older_node_ids, unreached_node_ids, ..total }
        };
        query_stats::hide_keys(&mut stats.groups, &view, &permissions);
        Ok(Response::new(stats))
    }

    async fn fetch_history(&self, request: Request<FetchHistoryRequest>) -> RpcResult<FetchHistoryResponse> {
        let FetchHistoryRequest { node_id, since_ms } = request.into_inner();
        Ok(Response::new(self.0.activity.history.lock().export(node_id, since_ms, now_ms())))
    }

    async fn get_activity(&self, request: Request<GetActivityRequest>) -> RpcResult<GetActivityResponse> {
        let asked = request.into_inner();
        let view = self.0.view.load_full();
        let ticks = (u64::from(asked.window_seconds) * 1000).div_ceil(TICK_MS * STEPS as u64).max(1);
        if ticks > (TICKS_MAX / STEPS) as u64 {
            return Err(ServiceError::invalid(
                "window_seconds",
                "exceeds the retained history: at most 86400, one day",
            )
            .into());
        }
        let keyspace = view.keyspace(&asked.keyspace).map(|keyspace| KeyspaceId(keyspace.keyspace_id));
        if keyspace.is_none() && !asked.keyspace.is_empty() {
            return Err(ServiceError::KeyspaceNotFound { name: asked.keyspace }.into());
        }
        let window = |until_ms| Window { until_ms, step_ticks: ticks, keyspace };
        if asked.own_until_ms != 0 {
            return Ok(Response::new(self.0.activity.history.lock().read(self.0.node().0, window(asked.own_until_ms))));
        }
        let own_until_ms = (now_ms().saturating_sub(COPIED_MS) / TICK_MS).max(1) * TICK_MS;
        let (answers, unreached_node_ids) = self.ask(|_| true, &GetActivityRequest { own_until_ms, ..asked }).await;
        let mut all = series::sum(window(own_until_ms), answers);
        all.heat
            .sort_by_key(|row| (view.shard(ShardId(row.shard_id)).map(|shard| shard.range.start()), row.first_slot));
        Ok(Response::new(GetActivityResponse { unreached_node_ids, ..all }))
    }
}
