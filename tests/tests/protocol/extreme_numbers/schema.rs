//! Builds and sends gRPC requests from the protobuf schema, so that new methods and fields are tested without being
//! listed.
//!
//! A request is written as `path.to.field=value`, separated by spaces. A repeated field gets one element.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Context as _, Result};
use bytes::Bytes;
use kv_proto::codec::BytesCodec;
use kv_tier::HANG_TIMEOUT;
use prost::Message as _;
use prost::encoding::{bytes as length_delimited, fixed64, uint64};
use prost_types::field_descriptor_proto::Type;
use prost_types::{DescriptorProto, FileDescriptorProto, FileDescriptorSet, MethodDescriptorProto};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Request, Status};

/// Only nodes call these.
const PEER_SERVICES: [&str; 3] = ["TransportService", "PeerService", "RedisPeerService"];

static NEXT_UNIQUE: AtomicU64 = AtomicU64::new(1);

pub(super) struct Schema(Vec<FileDescriptorProto>);

pub(super) struct Method<'s> {
    schema: &'s Schema,
    path: String,
    descriptor: &'s MethodDescriptorProto,
}

impl Schema {
    pub(super) fn load() -> Result<Self> {
        Ok(Self(FileDescriptorSet::decode(kv_proto::FILE_DESCRIPTOR_SET)?.file))
    }

    pub(super) fn client_methods(&self) -> impl Iterator<Item = Method<'_>> {
        let services = self.0.iter().flat_map(|file| file.service.iter().map(move |service| (file, service)));
        services.filter(|(_, service)| !PEER_SERVICES.contains(&service.name())).flat_map(move |(file, service)| {
            service.method.iter().map(move |descriptor| {
                let path = format!("/{}.{}/{}", file.package(), service.name(), descriptor.name());
                Method { schema: self, path, descriptor }
            })
        })
    }

    fn message(&self, full_name: &str) -> Option<&DescriptorProto> {
        let (package, name) = full_name.trim_start_matches('.').rsplit_once('.')?;
        let files = self.0.iter().filter(|file| file.package() == package);
        files.flat_map(|file| &file.message_type).find(|message| message.name() == name)
    }

    /// Adds the paths of a message's numbers and enums. A message in a oneof counts only if `request` chooses it.
    fn add_numeric_fields(&self, message: &str, prefix: &str, request: &str, paths: &mut Vec<String>) {
        for field in self.message(message).iter().flat_map(|message| &message.field) {
            let path = format!("{prefix}{}", field.name());
            if field.r#type() == Type::Message {
                let prefix = format!("{path}.");
                if field.oneof_index.is_none() || field.proto3_optional() || request.contains(&prefix) {
                    self.add_numeric_fields(field.type_name(), &prefix, request, paths);
                }
            } else if !matches!(field.r#type(), Type::String | Type::Bytes | Type::Bool) {
                paths.push(path);
            }
        }
    }

    /// Encodes fields in their order, so that the last value of a field or oneof wins.
    fn encode(&self, message: &str, fields: &[(&str, &str)]) -> Result<Vec<u8>> {
        let descriptor = self.message(message).with_context(|| format!("no message {message}"))?;
        let find = |name: &str| {
            let field = descriptor.field.iter().find(|field| field.name() == name);
            field.with_context(|| format!("{message} has no field {name}"))
        };
        let mut encoded = Vec::new();
        let mut nested: BTreeMap<&str, Vec<(&str, &str)>> = BTreeMap::new();
        for &(path, value) in fields {
            if let Some((name, rest)) = path.split_once('.') {
                nested.entry(name).or_default().push((rest, value));
                continue;
            }
            let field = find(path)?;
            let tag = field.number().unsigned_abs();
            if matches!(field.r#type(), Type::String | Type::Bytes) {
                length_delimited::encode(tag, &value.as_bytes().to_vec(), &mut encoded);
            } else if matches!(field.r#type(), Type::Fixed64 | Type::Double) {
                fixed64::encode(tag, &value.parse()?, &mut encoded);
            } else {
                uint64::encode(tag, &value.parse()?, &mut encoded);
            }
        }
        for (name, fields) in nested {
            let field = find(name)?;
            length_delimited::encode(
                field.number().unsigned_abs(),
                &self.encode(field.type_name(), &fields)?,
                &mut encoded,
            );
        }
        Ok(encoded)
    }
}

impl Method<'_> {
    pub(super) fn name(&self) -> &str {
        self.descriptor.name()
    }

    pub(super) fn numeric_fields(&self, request: &str) -> Vec<String> {
        let mut paths = Vec::new();
        self.schema.add_numeric_fields(self.descriptor.input_type(), "", request, &mut paths);
        paths
    }

    /// Sends a request and waits for its first response. Each `#` becomes 16 digits that no other request has.
    pub(super) async fn call(&self, channel: &Channel, request: &str) -> Result<Result<(), Status>> {
        let request = request.replace('#', &format!("{:016}", NEXT_UNIQUE.fetch_add(1, Ordering::Relaxed)));
        let fields: Vec<_> = request.split_whitespace().filter_map(|field| field.split_once('=')).collect();
        let message = Bytes::from(self.schema.encode(self.descriptor.input_type(), &fields)?);
        let (sender, requests) = tokio::sync::mpsc::channel(1);
        sender.send(message).await?;
        // A watch ends with its request stream, which therefore stays open until the response has arrived.
        let _sender = self.descriptor.client_streaming().then_some(sender);
        let mut grpc = tonic::client::Grpc::new(channel.clone());
        grpc.ready().await?;
        let path = self.path.parse()?;
        let first = async {
            let responses = grpc.streaming(Request::new(ReceiverStream::new(requests)), path, BytesCodec).await?;
            responses.into_inner().message().await.map(drop)
        };
        Ok(tokio::time::timeout(HANG_TIMEOUT, first).await?)
    }
}
