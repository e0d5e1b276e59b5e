//! Compact, Status, Alarm, Defragment and MemberList.

use std::time::Duration;

use kv_proto::pb::etcd::etcdserverpb::alarm_request::AlarmAction;
use kv_proto::pb::etcd::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmResponse, AlarmType, CompactionRequest, CompactionResponse, DefragmentResponse,
    DowngradeInfo, MemberListRequest, MemberListResponse, ResponseHeader, StatusResponse,
};
use kv_proto::pb::etcd::shard::call::Kind;
use kv_proto::pb::etcd::shard::{Call, Status};
use tokio::time::{sleep, timeout};
use tonic::Code;

use crate::error::Error;
use crate::leader::{LeaderMonitor, REPORT_TIMEOUT};
use crate::node::Caller;
use crate::shard::{Shard, accepted};

/// The etcd release whose API is served. Kubernetes enables features by it.
pub const VERSION: &str = "3.7.0";

const NO_SPACE_REMEDY: &str = "at the quota, delete keys and compact, or raise it; on a full disk, add space, or free \
                               history with `kvctl keyspace update NAME --retention 1s`";

/// Covers a leader's next measurement and its gossip, and is below etcdctl's timeout.
const USAGE_REPORT_TIMEOUT: Duration = Duration::from_secs(3);
const USAGE_POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(crate) async fn compact(
    shard: &Shard,
    caller: &dyn Caller,
    request: CompactionRequest,
) -> Result<CompactionResponse, Error> {
    let reply = accepted(shard.call(caller, &Kind::Compact(request.revision).into()).await?)?;
    Ok(CompactionResponse { header: Some(shard.header(&reply)) })
}

async fn read_status(shard: &Shard, caller: &dyn Caller, call: Call) -> Result<(ResponseHeader, Status), Error> {
    let reply = accepted(shard.call(caller, &call).await?)?;
    Ok((shard.header(&reply), reply.status.ok_or(Error::IncompleteReply)?))
}

/// Describes the nearest replica, so that it also works without a leader.
pub(crate) async fn status(
    shard: &Shard,
    caller: &dyn Caller,
    leader: &LeaderMonitor,
) -> Result<StatusResponse, Error> {
    let has_leader = leader.has_leader_within(shard, REPORT_TIMEOUT).await;
    let (header, mut status) =
        read_status(shard, caller, Call { serializable: true, ..Kind::Status(true).into() }).await?;
    let quota = shard.node.quota();
    let mut errors = Vec::new();
    if !has_leader || status.leader == 0 {
        status.leader = 0;
        errors.push(Error::NoLeader.text().to_owned());
    }
    if status.is_disk_full || quota.is_exceeded {
        errors.push(format!("memberID:{} alarm:NOSPACE ({NO_SPACE_REMEDY})", header.member_id));
    }
    // etcdctl divides by the size.
    let size = i64::try_from(status.bytes).unwrap_or(i64::MAX).max(1);
    Ok(StatusResponse {
        header: Some(header),
        version: VERSION.to_owned(),
        db_size: size,
        leader: status.leader,
        raft_index: status.applied_index,
        raft_term: header.raft_term,
        raft_applied_index: status.applied_index,
        errors,
        db_size_in_use: size,
        is_learner: false,
        storage_version: VERSION.to_owned(),
        db_size_quota: i64::try_from(quota.bytes).unwrap_or(i64::MAX),
        downgrade_info: Some(DowngradeInfo::default()),
    })
}

/// If the store is below its quota again, waits until this node knows that. etcd's runbook for a full store writes
/// right after it has defragmented each member and disarmed the alarm.
async fn await_freed_quota(shard: &Shard, caller: &dyn Caller) {
    let quota = shard.node.quota();
    let freed = async {
        let found = read_status(shard, caller, Kind::Status(true).into()).await;
        let fits = found.is_ok_and(|(_, status)| status.bytes < quota.bytes);
        while fits && shard.node.quota().is_exceeded {
            sleep(USAGE_POLL_INTERVAL).await;
        }
    };
    if quota.is_exceeded {
        // The tenant's other keyspaces may keep it full.
        let _ = timeout(USAGE_REPORT_TIMEOUT, freed).await;
    }
}

/// An alarm lasts exactly as long as its cause, so deactivating it succeeds and changes nothing.
pub(crate) async fn alarm(shard: &Shard, caller: &dyn Caller, request: AlarmRequest) -> Result<AlarmResponse, Error> {
    if request.action() == AlarmAction::Activate {
        let text = "kv raises alarms by itself: to limit a keyspace's size, use `kvctl tenant update`";
        return Err(Error::Other(Code::Unimplemented, text.to_owned()));
    }
    let (header, status) = read_status(shard, caller, Kind::Status(false).into()).await?;
    if request.action() == AlarmAction::Deactivate {
        await_freed_quota(shard, caller).await;
    }
    let is_asked = request.action() == AlarmAction::Get && request.alarm() != AlarmType::Corrupt;
    let mut alarms = Vec::new();
    if is_asked && (status.is_disk_full || shard.node.quota().is_exceeded) {
        alarms.push(AlarmMember { member_id: status.leader, alarm: AlarmType::Nospace.into() });
    }
    Ok(AlarmResponse { header: Some(header), alarms })
}

/// Frees nothing, because Compact has done that. etcd's response has no header either.
pub(crate) async fn defragment(shard: &Shard, caller: &dyn Caller) -> Result<DefragmentResponse, Error> {
    read_status(shard, caller, Call { serializable: true, ..Kind::Status(false).into() }).await?;
    await_freed_quota(shard, caller).await;
    Ok(DefragmentResponse::default())
}

pub(crate) async fn member_list(
    shard: &Shard,
    caller: &dyn Caller,
    request: MemberListRequest,
    uses_tls: bool,
) -> Result<MemberListResponse, Error> {
    let call = Call { serializable: !request.linearizable, ..Kind::Status(false).into() };
    let (header, _) = read_status(shard, caller, call).await?;
    let header = Some(ResponseHeader { revision: 0, ..header });
    Ok(MemberListResponse { header, members: shard.node.members(uses_tls).await })
}
