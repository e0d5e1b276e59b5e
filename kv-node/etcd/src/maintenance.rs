//! Compact, Status, Alarm, Defragment and MemberList.

use kv_proto::pb::etcd::etcdserverpb::alarm_request::AlarmAction;
use kv_proto::pb::etcd::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmResponse, AlarmType, CompactionRequest, CompactionResponse, DefragmentResponse,
    DowngradeInfo, MemberListRequest, MemberListResponse, ResponseHeader, StatusResponse,
};
use kv_proto::pb::etcd::shard::call::Kind;
use kv_proto::pb::etcd::shard::{Call, Status};
use tonic::Code;

use crate::error::Error;
use crate::node::Caller;
use crate::shard::{Shard, accepted};

/// The etcd release whose API is served. Kubernetes enables features by it.
pub const VERSION: &str = "3.7.0";

/// Compact and Defragment, which help with etcd, free no space.
const NO_SPACE_REMEDY: &str =
    "add disk space or quota, or delete keys and free their history with `kvctl keyspace update NAME --retention 1s`";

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
pub(crate) async fn status(shard: &Shard, caller: &dyn Caller) -> Result<StatusResponse, Error> {
    let (header, status) = read_status(shard, caller, Call { serializable: true, ..Kind::Status(true).into() }).await?;
    let quota = shard.node.quota();
    let mut errors = Vec::new();
    if status.leader == 0 {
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

/// An alarm lasts exactly as long as its cause, so deactivating it succeeds and changes nothing.
pub(crate) async fn alarm(shard: &Shard, caller: &dyn Caller, request: AlarmRequest) -> Result<AlarmResponse, Error> {
    if request.action() == AlarmAction::Activate {
        let text = "kv raises alarms by itself: to limit a keyspace's size, use `kvctl tenant update`";
        return Err(Error::Other(Code::Unimplemented, text.to_owned()));
    }
    let (header, status) = read_status(shard, caller, Kind::Status(false).into()).await?;
    let is_asked = request.action() == AlarmAction::Get && request.alarm() != AlarmType::Corrupt;
    let mut alarms = Vec::new();
    if is_asked && (status.is_disk_full || shard.node.quota().is_exceeded) {
        alarms.push(AlarmMember { member_id: status.leader, alarm: AlarmType::Nospace.into() });
    }
    Ok(AlarmResponse { header: Some(header), alarms })
}

/// Only checks the caller's permission. etcd's response has no header either.
pub(crate) async fn defragment(shard: &Shard, caller: &dyn Caller) -> Result<DefragmentResponse, Error> {
    read_status(shard, caller, Call { serializable: true, ..Kind::Status(false).into() }).await?;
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
