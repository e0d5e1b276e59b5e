//! Access to the header of any response on a `Pipeline` stream.

use crate::pb::v1::ResponseHeader;
use crate::pb::v1::pipeline_reply::Response;

impl Response {
    /// Returns the response header, or `None` for a failure.
    #[inline]
    #[must_use]
    pub fn header(&self) -> Option<&ResponseHeader> {
        match self {
            Self::Get(response) => &response.header,
            Self::Put(response) => &response.header,
            Self::Delete(response) => &response.header,
            Self::CompareAndSet(response) => &response.header,
            Self::BatchGet(response) => &response.header,
            Self::BatchWrite(response) => &response.header,
            Self::Scan(response) => &response.header,
            Self::Participate(response) => &response.header,
            Self::TakeSnapshot(response) => &response.header,
            Self::ReleaseSnapshot(response) => &response.header,
            Self::TakeTurn(response) => &response.header,
            Self::Etcd(response) => &response.header,
            Self::Transact(response) => &response.header,
            Self::DeleteRange(response) => &response.header,
            Self::Increment(response) => &response.header,
            Self::Failure(_) | Self::Oversized(_) => &None,
        }
        .as_ref()
    }
}
