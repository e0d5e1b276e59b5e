//! The frozen public enums of requests and responses on a pipelined gRPC stream, and their conversion to wire types.
//!
//! Invariants: no variant is added, because programs match these enums exhaustively. Newer variants are in
//! [`crate::latest`].
//!
//! Not here: the stream itself (`pipeline`).

use kv_proto::pb::v1 as wire;

/// Requests on a pipelined stream.
pub mod pipeline_call {
    use kv_proto::pb::v1 as pb;

    /// One request, with its header.
    #[derive(Clone, PartialEq, prost::Oneof)]
    pub enum Request {
        /// Reads one key.
        #[prost(message, tag = "2")]
        Get(pb::GetRequest),
        /// Writes one key.
        #[prost(message, tag = "3")]
        Put(pb::PutRequest),
        /// Deletes one key.
        #[prost(message, tag = "4")]
        Delete(pb::DeleteRequest),
        /// Writes or deletes one key if it is as expected.
        #[prost(message, tag = "5")]
        CompareAndSet(pb::CompareAndSetRequest),
        /// Reads several keys of one shard.
        #[prost(message, tag = "6")]
        BatchGet(pb::BatchGetRequest),
        /// Applies several operations of one shard together.
        #[prost(message, tag = "7")]
        BatchWrite(pb::BatchWriteRequest),
        /// Reads one page of keys.
        #[prost(message, tag = "8")]
        Scan(pb::ScanRequest),
    }
}

/// Responses on a pipelined stream.
pub mod pipeline_reply {
    use kv_proto::pb::v1 as pb;

    /// The response to the request of the same name, or a failure.
    #[derive(Clone, PartialEq, prost::Oneof)]
    pub enum Response {
        /// The response to a get.
        #[prost(message, tag = "2")]
        Get(pb::GetResponse),
        /// The response to a put.
        #[prost(message, tag = "3")]
        Put(pb::PutResponse),
        /// The response to a delete.
        #[prost(message, tag = "4")]
        Delete(pb::DeleteResponse),
        /// The response to a compare-and-set.
        #[prost(message, tag = "5")]
        CompareAndSet(pb::CompareAndSetResponse),
        /// The response to a read of several keys.
        #[prost(message, tag = "6")]
        BatchGet(pb::BatchGetResponse),
        /// The response to a batch.
        #[prost(message, tag = "7")]
        BatchWrite(pb::BatchWriteResponse),
        /// The response to a scan.
        #[prost(message, tag = "8")]
        Scan(pb::ScanResponse),
        /// A failure, which a call returns as an error.
        #[prost(message, tag = "9")]
        Failure(pb::Failure),
    }
}

/// Returns the header of a request.
pub(super) fn header_mut(request: &mut wire::pipeline_call::Request) -> Option<&mut wire::RequestHeader> {
    use wire::pipeline_call::Request;
    match request {
        Request::Get(request) => request.header.as_mut(),
        Request::Put(request) => request.header.as_mut(),
        Request::Delete(request) => request.header.as_mut(),
        Request::CompareAndSet(request) => request.header.as_mut(),
        Request::BatchGet(request) => request.header.as_mut(),
        Request::BatchWrite(request) => request.header.as_mut(),
        Request::Scan(request) => request.header.as_mut(),
        Request::Participate(request) => request.header.as_mut(),
        Request::TakeSnapshot(request) => request.header.as_mut(),
        Request::ReleaseSnapshot(request) => request.header.as_mut(),
        Request::TakeTurn(request) => request.header.as_mut(),
        Request::Etcd(request) => request.header.as_mut(),
        Request::Transact(request) => request.header.as_mut(),
        Request::DeleteRange(request) => request.header.as_mut(),
        Request::Increment(request) => request.header.as_mut(),
    }
}

impl From<pipeline_call::Request> for wire::pipeline_call::Request {
    fn from(request: pipeline_call::Request) -> Self {
        match request {
            pipeline_call::Request::Get(request) => Self::Get(request),
            pipeline_call::Request::Put(request) => Self::Put(request),
            pipeline_call::Request::Delete(request) => Self::Delete(request),
            pipeline_call::Request::CompareAndSet(request) => Self::CompareAndSet(request),
            pipeline_call::Request::BatchGet(request) => Self::BatchGet(request),
            pipeline_call::Request::BatchWrite(request) => Self::BatchWrite(request),
            pipeline_call::Request::Scan(request) => Self::Scan(request),
        }
    }
}

impl From<wire::pipeline_reply::Response> for pipeline_reply::Response {
    /// Converts a response. A variant newer than this enum matches none of its requests, and becomes a failure.
    fn from(response: wire::pipeline_reply::Response) -> Self {
        match response {
            wire::pipeline_reply::Response::Get(response) => Self::Get(response),
            wire::pipeline_reply::Response::Put(response) => Self::Put(response),
            wire::pipeline_reply::Response::Delete(response) => Self::Delete(response),
            wire::pipeline_reply::Response::CompareAndSet(response) => Self::CompareAndSet(response),
            wire::pipeline_reply::Response::BatchGet(response) => Self::BatchGet(response),
            wire::pipeline_reply::Response::BatchWrite(response) => Self::BatchWrite(response),
            wire::pipeline_reply::Response::Scan(response) => Self::Scan(response),
            wire::pipeline_reply::Response::Participate(_)
            | wire::pipeline_reply::Response::TakeSnapshot(_)
            | wire::pipeline_reply::Response::ReleaseSnapshot(_)
            | wire::pipeline_reply::Response::TakeTurn(_)
            | wire::pipeline_reply::Response::Etcd(_)
            | wire::pipeline_reply::Response::Oversized(_)
            | wire::pipeline_reply::Response::DeleteRange(_)
            | wire::pipeline_reply::Response::Increment(_)
            | wire::pipeline_reply::Response::Transact(_) => {
                let code = tonic::Code::Internal as i32;
                Self::Failure(wire::Failure {
                    code,
                    message: "the response does not match the request".to_owned(),
                    details: vec![],
                })
            }
            wire::pipeline_reply::Response::Failure(failure) => Self::Failure(failure),
        }
    }
}
