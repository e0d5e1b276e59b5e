//! Every gRPC service accepts requests that are compressed with gzip or zstd, within the limits of uncompressed ones.
//!
//! Framing and the memory budget are tested in kv-node (`listen/decompress`), and a real client in
//! `tests/web/test_standard_clients.py`.

use std::io::Write as _;

use anyhow::{Context as _, Result, ensure};
use axum::http::{HeaderMap, Request};
use bytes::Bytes;
use h2::client::SendRequest;
use kv_proto::errors::ServiceError;
use kv_proto::limits::{MESSAGE_BYTES_MAX, VALUE_BYTES_MAX};
use kv_proto::pb::v1::{GetRequest, PipelineCall, PipelineRequest, PutRequest, pipeline_call};
use kv_tests::clients::raw::{self, header};
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tier::HANG_TIMEOUT;
use prost::Message;
use prost_types::FileDescriptorSet;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tonic::{Code, Status};
use tonic_reflection::pb::v1::ServerReflectionRequest;
use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;

const PUT: &str = "/kv.v1.KvService/Put";

/// Sends calls with one `grpc-encoding`.
struct Caller {
    connection: SendRequest<Bytes>,
    encoding: &'static str,
}

struct GrpcResponse {
    headers: HeaderMap,
    body: Vec<u8>,
    status: Status,
}

impl Caller {
    fn frame(&self, message: &[u8]) -> Result<Vec<u8>> {
        let compressed = if self.encoding == "gzip" {
            let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
            encoder.write_all(message)?;
            encoder.finish()?
        } else {
            zstd::encode_all(message, 1)?
        };
        Ok([&[1][..], &u32::try_from(compressed.len())?.to_be_bytes(), &compressed].concat())
    }

    async fn call(&self, path: &str, messages: &[Vec<u8>]) -> Result<GrpcResponse> {
        let request = Request::post(format!("http://node{path}"))
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .header("grpc-encoding", self.encoding);
        let body = messages.iter().map(|message| self.frame(message)).collect::<Result<Vec<_>>>()?.concat();
        let exchange = async {
            let (response, mut sender) =
                self.connection.clone().ready().await?.send_request(request.body(())?, false)?;
            // A node that refuses the call by its headers may have reset the stream already.
            let _ = sender.send_data(body.into(), true);
            let (head, mut stream) = response.await?.into_parts();
            let mut body = Vec::new();
            if let Some(status) = Status::from_header_map(&head.headers) {
                return Ok(GrpcResponse { headers: head.headers, body, status });
            }
            while let Some(chunk) = stream.data().await {
                body.extend(chunk?);
            }
            let status = stream.trailers().await?.as_ref().and_then(Status::from_header_map).context("no status")?;
            anyhow::Ok(GrpcResponse { headers: head.headers, body, status })
        };
        timeout(HANG_TIMEOUT, exchange).await?
    }

    async fn succeed(&self, path: &str, messages: &[Vec<u8>]) -> Result<Vec<u8>> {
        let GrpcResponse { status, body, .. } = self.call(path, messages).await?;
        ensure!(status.code() == Code::Ok && !body.is_empty(), "{path} with {}: {status}", self.encoding);
        Ok(body)
    }

    async fn expect_invalid(&self, path: &str, message: Vec<u8>, cause: &str) -> Result<()> {
        let status = self.call(path, &[message]).await?.status;
        let is_invalid = ServiceError::from_status(&status).reason() == "INVALID_REQUEST";
        ensure!(is_invalid && status.message().contains(cause), "{path} with {}: {status}", self.encoding);
        Ok(())
    }
}

fn put(key: &str, value_bytes: usize) -> PutRequest {
    PutRequest { header: header(), key: key.to_owned().into(), value: vec![b'v'; value_bytes].into(), expiry: None }
}

/// The paths of all methods that clients call.
fn client_methods() -> Result<Vec<String>> {
    let mut paths = Vec::new();
    for file in FileDescriptorSet::decode(kv_proto::FILE_DESCRIPTOR_SET)?.file {
        for service in file.service.iter().filter(|_| file.package() != "kv.raft.v1") {
            let path = |method: &str| format!("/{}.{}/{method}", file.package(), service.name());
            paths.extend(service.method.iter().map(|method| path(method.name())));
        }
    }
    ensure!(paths.iter().any(|path| path == PUT));
    Ok(paths)
}

#[tokio::test(flavor = "multi_thread")]
async fn every_service_reads_gzip_and_zstd_within_the_size_limits() -> Result<()> {
    let cluster = Cluster::start(Settings::default().nodes(1).shards(1)).await?;
    let address = cluster.node(1).address();
    let (connection, driver) = h2::client::handshake(TcpStream::connect(&address).await?).await?;
    let mut tasks = JoinSet::new();
    tasks.spawn(driver);
    let mut kv = raw::kv(&address).await?;
    cluster.client().await?.keyspace("default").put("ready", "").await?;

    for encoding in ["gzip", "zstd"] {
        let caller = Caller { connection: connection.clone(), encoding };
        let keys = ["unary", "first", "second"].map(|name| format!("{encoding}/{name}"));
        caller.succeed(PUT, &[put(&keys[0], VALUE_BYTES_MAX).encode_to_vec()]).await?;
        let piped = [1, 2].map(|id| {
            let request = Some(pipeline_call::Request::Put(put(&keys[id], VALUE_BYTES_MAX)));
            PipelineRequest { calls: vec![PipelineCall { id: id as u64, request }], ..Default::default() }
                .encode_to_vec()
        });
        caller.succeed("/kv.v1.KvService/Pipeline", &piped).await?;
        for key in keys {
            let found = kv.get(GetRequest { header: header(), key: key.into(), read: None }).await?.into_inner();
            ensure!(found.entry.context("the key was not written")?.value == vec![b'v'; VALUE_BYTES_MAX]);
        }

        caller.succeed("/grpc.health.v1.Health/Check", &[Vec::new()]).await?;
        let message_request = Some(MessageRequest::ListServices(String::new()));
        let list = [ServerReflectionRequest { host: String::new(), message_request }.encode_to_vec()];
        for version in ["v1", "v1alpha"] {
            let path = format!("/grpc.reflection.{version}.ServerReflection/ServerReflectionInfo");
            ensure!(String::from_utf8_lossy(&caller.succeed(&path, &list).await?).contains("kv.v1.KvService"));
        }
        // Malformed protobuf shows that a message has reached the method's decoder, and changes nothing.
        for path in client_methods()? {
            caller.expect_invalid(&path, vec![0xff], "failed to decode Protobuf").await?;
        }

        caller.expect_invalid(PUT, put("large", VALUE_BYTES_MAX + 1).encode_to_vec(), "value").await?;
        for path in [PUT, "/kv.v1.KvService/Pipeline", "/kv.v1.KvService/Watch"] {
            caller.expect_invalid(path, vec![0; MESSAGE_BYTES_MAX + 1], "after decompression").await?;
        }
    }

    let refused = Caller { connection, encoding: "snappy" }.call(PUT, &[Vec::new()]).await?;
    ensure!(refused.status.code() == Code::Unimplemented, "{}", refused.status);
    ensure!(refused.headers["grpc-accept-encoding"] == "gzip,zstd,identity");
    drop(tasks);
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_caller_without_credentials_cannot_make_a_node_expand_a_large_message() -> Result<()> {
    const HEALTH: &str = "/grpc.health.v1.Health/Check";
    let cluster = Cluster::start(Settings::default().nodes(1).shards(1).secure()).await?;
    let (connection, driver) = h2::client::handshake(TcpStream::connect(cluster.node(1).address()).await?).await?;
    let mut tasks = JoinSet::new();
    tasks.spawn(driver);
    let anonymous = Caller { connection, encoding: "zstd" };
    anonymous.succeed(HEALTH, &[Vec::new()]).await?;
    for path in [HEALTH, "/kv.v1.KvService/Pipeline"] {
        let status = anonymous.call(path, &[vec![0; 1 << 20]]).await?.status;
        ensure!(status.code() == Code::Unauthenticated && status.message().contains("compressed"), "{path}: {status}");
    }
    drop(tasks);
    cluster.finish().await
}
