//! The node as REST and the console see it: its gRPC services behind their gate, without a socket in between.

use std::sync::Arc;

use axum::Router;
use axum::http::uri::PathAndQuery;
use bytes::{Buf as _, BufMut as _, Bytes};
use futures::stream::{self, BoxStream, StreamExt as _};
use tonic::client::Grpc;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::{Request, Status};

use crate::node::NodeShared;

pub(super) struct Bridge {
    pub(super) routes: Router,
    pub(super) shared: Arc<NodeShared>,
}

impl Bridge {
    /// A router is always ready, and what it answers is in memory already.
    fn grpc(&self) -> Grpc<Router> {
        Grpc::new(self.routes.clone()).max_decoding_message_size(usize::MAX)
    }
}

#[tonic::async_trait]
impl kv_web::Node for Bridge {
    async fn call(&self, path: &'static str, request: Request<Bytes>) -> Result<Bytes, Status> {
        Ok(self.grpc().unary(request, PathAndQuery::from_static(path), Encoded).await?.into_inner())
    }

    async fn stream(
        &self,
        path: &'static str,
        request: Request<Bytes>,
    ) -> Result<BoxStream<'static, Result<Bytes, Status>>, Status> {
        let request = request.map(|first| stream::iter([first]).chain(stream::pending()));
        Ok(self.grpc().streaming(request, PathAndQuery::from_static(path), Encoded).await?.into_inner().boxed())
    }

    fn answers_to(&self, host: &str) -> bool {
        let config = &self.shared.config;
        let own = [&config.http_advertise, &config.advertise]
            .into_iter()
            .filter_map(|address| Some(address.rsplit_once(':')?.0));
        // In a closed cluster a page gains nothing by a name: it has nothing to show.
        self.shared.view.load().access().is_required()
            || own.chain(config.http_hosts.iter().map(String::as_str)).any(|name| name.eq_ignore_ascii_case(host))
    }
}

/// Passes messages on as they are.
struct Encoded;

impl Codec for Encoded {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for Encoded {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, out: &mut EncodeBuf<'_>) -> Result<(), Status> {
        out.put(message);
        Ok(())
    }
}

impl Decoder for Encoded {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, message: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(message.copy_to_bytes(message.remaining())))
    }
}
