//! Observe: reads an election's leader, follows its key until it is deleted, and reads again.
//!
//! Invariants: responses are in order, and none is repeated. As in etcd, a leader that resigns before the read is missed.

use std::sync::Arc;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::{self, BoxStream};
use kv_memory::Charge;
use kv_proto::limits::KEY_BYTES_MAX;
use kv_proto::pb::etcd::etcdserverpb::ResponseHeader;
use kv_proto::pb::etcd::mvccpb::event::EventType;
use kv_proto::pb::etcd::mvccpb::{Event, KeyValue};
use kv_proto::pb::etcd::v3electionpb::{LeaderRequest, LeaderResponse};

use super::client::{RecipeClient, oldest, single};
use crate::error::Error;
use crate::framing::{Body, frame};

struct Observer {
    client: Arc<RecipeClient>,
    name: Bytes,
    /// The events of the leader's key, or of the whole queue if the last read found it empty.
    events: BoxStream<'static, Event>,
    header: ResponseHeader,
    /// Covers the last response if it came from a read. `events` covers the others.
    charge: Charge,
    /// The key and `mod_revision` of the last response, unless the queue has been empty since.
    reported: Option<(Vec<u8>, i64)>,
}

pub(crate) fn observe(client: Arc<RecipeClient>, request: &LeaderRequest) -> Result<Body, Error> {
    if request.name.len() >= KEY_BYTES_MAX {
        return Err(Error::TooLarge);
    }
    let name = Bytes::copy_from_slice(&request.name);
    let events = stream::empty().boxed();
    let charge = client.charge();
    let observer = Observer { client, charge, name, events, header: ResponseHeader::default(), reported: None };
    let next = |mut observer: Observer| async move { Ok(Some((frame(&observer.next().await?), observer))) };
    Ok(stream::try_unfold(observer, next).boxed())
}

impl Observer {
    async fn next(&mut self) -> Result<LeaderResponse, Error> {
        loop {
            self.charge.set(0);
            let leader = match self.next_put().await {
                Some(leader) => Some(leader),
                None => self.read().await?,
            };
            let version = leader.as_ref().map(|leader| (leader.key.to_vec(), leader.mod_revision));
            let is_new = version != self.reported;
            self.reported = version;
            if is_new && leader.is_some() {
                return Ok(LeaderResponse { header: Some(self.header), kv: leader });
            }
        }
    }

    /// Returns the leader's next version, or `None` if the queue must be read again.
    async fn next_put(&mut self) -> Option<KeyValue> {
        loop {
            let event = self.events.next().await?;
            let is_put = event.r#type() == EventType::Put;
            let kv = event.kv?;
            if self.reported.as_ref().is_none_or(|(key, _)| *key == kv.key) {
                self.header.revision = kv.mod_revision;
                return is_put.then_some(kv);
            }
        }
    }

    async fn read(&mut self) -> Result<Option<KeyValue>, Error> {
        // The old watch holds memory that the read may have to wait for.
        self.events = stream::empty().boxed();
        let result = self.client.read_with_retries(vec![oldest(&self.name)], &mut self.charge).await?;
        let [leader, _] = result.found;
        let watched = leader.as_ref().map_or_else(|| oldest(&self.name), |leader| single(&leader.key));
        self.events = self.client.events(vec![watched], result.header.revision);
        self.header = result.header;
        Ok(leader)
    }
}
