//! A load target that calls kv as a generated gRPC stub does: one unary call per operation, on its own connection.
//!
//! Not here: kv's own client, which pipelines (`ours`).

use anyhow::Result;
use kv_load::{Answer, Operation, Target};
use kv_proto::pb::v1::kv_service_client::KvServiceClient;
use kv_proto::pb::v1::{GetRequest, PutRequest, RequestHeader};
use kv_tests::clients::raw;
use tonic::Status;
use tonic::transport::Channel;

use crate::etcd_client::within;

/// One connection.
#[derive(Clone, Debug)]
pub(crate) struct UnaryTarget {
    client: KvServiceClient<Channel>,
    keyspace: &'static str,
}

impl UnaryTarget {
    pub(crate) async fn connect(address: &str, keyspace: &'static str) -> Result<Self> {
        Ok(Self { client: raw::kv(address).await?, keyspace })
    }
}

impl Target for UnaryTarget {
    type Error = Status;

    async fn operate(&self, operation: Operation) -> Result<Answer, Status> {
        let header = Some(RequestHeader { keyspace: self.keyspace.to_owned(), ..RequestHeader::default() });
        let mut client = self.client.clone();
        match operation {
            Operation::Get(key) => {
                let response = client.get(within(GetRequest { header, key, read: None })).await?;
                Ok(Answer::Keys(response.into_inner().entry.is_some().into()))
            }
            Operation::Put(key, value) => {
                client.put(within(PutRequest { header, key, value, expiry: None })).await?;
                Ok(Answer::Keys(1))
            }
            Operation::ReadModifyWrite(..)
            | Operation::Scan(..)
            | Operation::Batch(_)
            | Operation::CompareAndSet(..) => Err(Status::unimplemented("separate clients only put and get")),
        }
    }
}
