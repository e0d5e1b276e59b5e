//! Records completed requests for metrics, the slow-request log, traces and the key heat map.
//!
//! Not here: storing and expiring these records (`observe::activity`).

use kv_node_state::observe::activity::DetailReasons;
use kv_node_state::observe::activity::record::{DetailedRecord, Record, Stages};
use kv_node_state::observe::activity::series::{Part, RequestClass};
use kv_node_state::security::access::denial::AccessError;
use kv_proto::errors::ServiceError;
use kv_proto::ids::ShardId;
use kv_proto::keys::{self, Layout};
use kv_proto::pb::v1::pipeline_call::Request;
use kv_proto::pb::v1::{ResponseHeader, TraceContext};
use kv_proto::timestamp::Timestamp;
use kv_raft::timeline::micros;
use tokio::time::Instant;

use super::{Served, Server};
use crate::requests::{self, Keys, Origin};

impl Server {
    /// Records a completed request, and returns whether it is one of the sampled requests.
    pub(super) fn record_end(
        &self,
        request: &Request,
        origin: Origin,
        arrived: Instant,
        held_until: Option<Instant>,
        served: &Served,
    ) -> bool {
        let Some((record, wanted)) = self.count_end(request, origin, arrived, served) else { return false };
        self.record_more(request, origin, served, record, held_until, wanted);
        wanted.for_heat
    }

    /// Records a request that failed admission, and returns its result.
    pub(super) fn not_admitted(
        &self,
        request: &Request,
        origin: Origin,
        arrived: Instant,
        error: AccessError,
    ) -> Served {
        let is_unchecked = matches!(error, AccessError::Unchecked);
        let served = Err(ServiceError::from(error).into());
        if is_unchecked {
            // Clients that may be unauthenticated must not evict the detailed records of real users.
            self.count_end(request, origin, arrived, &served);
        } else {
            self.record_end(request, origin, arrived, None, &served);
        }
        served
    }

    /// Counts a completed request in the metrics and the activity series. Returns its record if it needs details.
    fn count_end(
        &self,
        request: &Request,
        origin: Origin,
        arrived: Instant,
        served: &Served,
    ) -> Option<(Record, DetailReasons)> {
        if requests::etcd::is_long_poll(request) {
            return None;
        }
        let took = arrived.elapsed();
        let kind = requests::position(request);
        let header = requests::header(request);
        let (answered, failure, counted) = match served {
            Ok((response, _)) => (
                response.header(),
                None,
                if requests::is_write(request) { RequestClass::Write } else { RequestClass::Read },
            ),
            Err(explained) => (
                None,
                Some(explained.error.reason()),
                if explained.error.route_hint().is_some() { RequestClass::Elsewhere } else { RequestClass::Failure },
            ),
        };
        self.metrics.answered(kind, took, failure);
        let record = Record {
            arrived: arrived.into_std(),
            took_us: u32::try_from(micros(took)).unwrap_or(u32::MAX),
            shard: ShardId(answered.map_or(0, |header| header.shard_id)),
            call: requests::LABELS.get(kind).copied().unwrap_or_default(),
            failure: failure.unwrap_or_default(),
        };
        let counted = if origin == Origin::Forwarded { RequestClass::Elsewhere } else { counted };
        self.shared.activity.note(record, counted, header.trace.is_some()).map(|wanted| (record, wanted))
    }

    #[cold]
    fn record_more(
        &self,
        request: &Request,
        origin: Origin,
        served: &Served,
        mut record: Record,
        held_until: Option<Instant>,
        wanted: DetailReasons,
    ) {
        let header = requests::header(request);
        let view = self.shared.view.load();
        let routing = self.shared.routing(&view);
        let route = || requests::route(&routing, request, &routing.space(header)?);
        match served.as_ref().map_err(|explained| &explained.error) {
            // Unauthenticated clients must not evict the records of real users.
            Err(ServiceError::Unauthenticated { .. }) => return,
            // Only valid requests can be routed.
            Err(
                ServiceError::Invalid { .. } | ServiceError::ClusterMismatch { .. } | ServiceError::DeadlineMissing,
            ) => {}
            Err(_) => record.shard = route().map_or(ShardId(0), |(_, shard, _)| shard.id()),
            Ok(_) if wanted.for_heat && origin != Origin::Forwarded => {
                if let Ok((space, shard, keys)) = route() {
                    let first =
                        if let Keys::Scan { from, .. } = &keys { Some(from.as_ref()) } else { keys.iter().next() };
                    let part = match space.layout {
                        Layout::Hash => first.and_then(keys::slot_of).map_or(Part::Slots(0), Part::of),
                        Layout::Range => Part::Shard(shard.id()),
                    };
                    self.shared.activity.heat.lock().sample(space.id, part);
                }
            }
            Ok(_) => {}
        }
        let trace = match header.trace.as_deref() {
            // A caller with a span of its own has decided whether it is sampled.
            Some(trace) => {
                Some(TraceContext { sampled: trace.sampled || (trace.span_id == 0 && wanted.for_trace), ..*trace })
            }
            None => wanted.for_trace.then(|| TraceContext::new(rand::random(), true)),
        };
        if wanted.is_slow || trace.is_some() {
            let answered = served.as_ref().ok().and_then(|(response, _)| response.header());
            let stages = answered.map_or(Stages::Unknown, |answered| self.stages(request, &record, answered));
            let detailed = DetailedRecord {
                trace,
                stages,
                held_us: held_until.map_or(0, |until| micros(until.into_std() - record.arrived)),
                is_copy: origin == Origin::Forwarded,
                ..DetailedRecord::new(wanted.number, record)
            };
            self.shared.activity.detail(detailed, wanted);
        }
    }

    fn stages(&self, request: &Request, record: &Record, answered: &ResponseHeader) -> Stages {
        if answered.node_id != self.shared.node().0 {
            Stages::One("forward")
        } else if !requests::is_write(request) {
            Stages::One("read")
        } else if answered.epoch == 0 {
            // Only a coordinator's response has no shard epoch.
            Stages::One("transaction")
        } else {
            let timeline = self.shared.host.context().timeline();
            timeline
                .passage(record.shard, record.arrived, Timestamp(answered.timestamp))
                .map_or(Stages::Unknown, Stages::Written)
        }
    }
}
