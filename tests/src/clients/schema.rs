//! Builds and sends gRPC requests from the protobuf schema, so that new methods and fields are tested without being
//! listed.
//!
//! A request is written as `path.to.field=value`, separated by spaces. A repeated message gets one element in each
//! part of the request, and `;` separates the parts.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Context as _, Result};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use kv_proto::codec::BytesCodec;
use kv_tier::HANG_TIMEOUT;
use prost::Message as _;
use prost::encoding::{bytes as length_delimited, fixed64, uint64};
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{
    DescriptorProto, FieldDescriptorProto, FileDescriptorProto, FileDescriptorSet, MethodDescriptorProto,
};
use serde_json::{Map, Value};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Request, Status};

/// Only nodes call these.
const PEER_SERVICES: [&str; 3] = ["TransportService", "PeerService", "RedisPeerService"];

static NEXT_UNIQUE: AtomicU64 = AtomicU64::new(1);

/// The messages and services of an API.
#[derive(Debug)]
pub struct Schema(Vec<FileDescriptorProto>);

/// A method of a [`Schema`].
#[derive(Debug)]
pub struct Method<'s> {
    schema: &'s Schema,
    path: String,
    descriptor: &'s MethodDescriptorProto,
}

impl Schema {
    /// Loads the native API.
    pub fn load() -> Result<Self> {
        Ok(Self(FileDescriptorSet::decode(kv_proto::FILE_DESCRIPTOR_SET)?.file))
    }

    /// Loads the methods of the etcd API that nodes serve.
    pub fn load_etcd() -> Result<Self> {
        Ok(Self(FileDescriptorSet::decode(kv_proto::ETCD_DESCRIPTOR_SET)?.file))
    }

    /// Returns all methods except those that only nodes call.
    pub fn client_methods(&self) -> impl Iterator<Item = Method<'_>> {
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

    fn field(&self, message: &str, name: &str) -> Result<&FieldDescriptorProto> {
        let descriptor = self.message(message).with_context(|| format!("no message {message}"))?;
        let field = descriptor.field.iter().find(|field| field.name() == name);
        field.with_context(|| format!("{message} has no field {name}"))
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
        let mut encoded = Vec::new();
        let mut nested: BTreeMap<&str, Vec<(&str, &str)>> = BTreeMap::new();
        for &(path, value) in fields {
            if let Some((name, rest)) = path.split_once('.') {
                nested.entry(name).or_default().push((rest, value));
                continue;
            }
            let field = self.field(message, path)?;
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
            let field = self.field(message, name)?;
            length_delimited::encode(
                field.number().unsigned_abs(),
                &self.encode(field.type_name(), &fields)?,
                &mut encoded,
            );
        }
        Ok(encoded)
    }

    /// Sets a field in the JSON form of a message. A repeated field has one element.
    fn set_json(&self, message: &str, object: &mut Value, path: &str, value: &str) -> Result<()> {
        let (name, rest) = path.split_once('.').unwrap_or((path, ""));
        let field = self.field(message, name)?;
        let is_repeated = field.label() == Label::Repeated;
        let empty = Value::Object(Map::new());
        let entry = object.as_object_mut().context("only a message has fields")?.entry(name);
        let slot = entry.or_insert(if is_repeated { Value::Array(vec![empty]) } else { empty });
        let slot = if is_repeated { slot.get_mut(0).context("the array is empty")? } else { slot };
        let kind = field.r#type();
        if kind == Type::Message {
            return self.set_json(field.type_name(), slot, rest, value);
        }
        *slot = if kind == Type::String {
            value.into()
        } else if kind == Type::Bytes {
            BASE64_STANDARD.encode(value).into()
        } else if kind == Type::Bool {
            (value != "0").into()
        } else {
            value.parse::<u64>()?.into()
        };
        Ok(())
    }
}

fn fields(part: &str) -> Vec<(&str, &str)> {
    part.split(' ').filter_map(|field| field.split_once('=')).collect()
}

impl Method<'_> {
    /// The name without the service.
    #[must_use]
    pub fn name(&self) -> &str {
        self.descriptor.name()
    }

    /// The name with the service, such as `kv.v1.KvService/Get`.
    #[must_use]
    pub fn full_name(&self) -> &str {
        self.path.trim_start_matches('/')
    }

    /// Whether the client sends a stream of requests.
    #[must_use]
    pub fn has_request_stream(&self) -> bool {
        self.descriptor.client_streaming()
    }

    /// Encodes a request as protobuf.
    pub fn encode(&self, request: &str) -> Result<Bytes> {
        let parts = request.split(';').map(|part| self.schema.encode(self.descriptor.input_type(), &fields(part)));
        Ok(parts.collect::<Result<Vec<_>>>()?.concat().into())
    }

    /// Encodes a request of one part as JSON.
    pub fn encode_json(&self, request: &str) -> Result<String> {
        let mut object = Value::Object(Map::new());
        for (path, value) in fields(request) {
            self.schema.set_json(self.descriptor.input_type(), &mut object, path, value)?;
        }
        Ok(object.to_string())
    }

    /// Returns the paths of the numbers and enums that can be added to a request.
    #[must_use]
    pub fn numeric_fields(&self, request: &str) -> Vec<String> {
        let mut paths = Vec::new();
        self.schema.add_numeric_fields(self.descriptor.input_type(), "", request, &mut paths);
        paths
    }

    /// Sends a request and waits for its first response. Each `#` becomes 16 digits that no other request has.
    pub async fn call(&self, channel: &Channel, request: &str) -> Result<Result<(), Status>> {
        let request = request.replace('#', &format!("{:016}", NEXT_UNIQUE.fetch_add(1, Ordering::Relaxed)));
        let message = self.encode(&request)?;
        let (sender, requests) = tokio::sync::mpsc::channel(1);
        sender.send(message).await?;
        // A watch ends with its request stream, which therefore stays open until the response has arrived.
        let _sender = self.has_request_stream().then_some(sender);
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
