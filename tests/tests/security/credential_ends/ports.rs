//! The ways in which a client uses a credential on each port. No client here retries or logs in again.

use anyhow::{Context as _, Result, bail, ensure};
use bytes::BytesMut;
use futures::channel::mpsc;
use kv_net::tls::TlsStream;
use kv_net::tls::connector::Connector;
use kv_proto::errors::ServiceError;
use kv_proto::pb::v1::kv_service_client::KvServiceClient;
use kv_proto::pb::v1::{
    GetRequest, PipelineCall, PipelineRequest, PipelineResponse, StartWatch, WatchRequest, WatchResponse,
    pipeline_call, pipeline_reply, start_watch, watch_request, watch_response,
};
use kv_resp::Reply;
use kv_tests::clients::raw;
use kv_workloads::etcd::{EtcdClient, WatchStream, pb};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tokio_rustls::rustls::HandshakeKind;
use tonic::transport::Channel;
use tonic::{Request, Streaming};

use super::site::{Credential, Kind, PASSWORD, STORE, Site};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Port {
    Grpc,
    Redis,
    Etcd,
    Http,
}

const PORTS: [Port; 4] = [Port::Grpc, Port::Redis, Port::Etcd, Port::Http];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Way {
    NewConnection,
    /// A new connection that offers an earlier TLS session.
    ResumedConnection,
    OpenConnection,
    /// A watch or a subscription.
    Watch,
    Pipeline,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Usage(Port, Way);

pub(super) const ETCD_WATCH: Usage = Usage(Port::Etcd, Way::Watch);

impl Usage {
    pub(super) fn all() -> impl Iterator<Item = Self> {
        let ways = [Way::NewConnection, Way::ResumedConnection, Way::OpenConnection, Way::Watch];
        PORTS.into_iter().flat_map(move |port| ways.map(|way| Self(port, way))).chain([Self(Port::Grpc, Way::Pipeline)])
    }

    pub(super) fn new_connections() -> [Self; 4] {
        PORTS.map(|port| Self(port, Way::NewConnection))
    }

    /// The HTTP port ignores certificates, and only a certificate is part of a TLS session.
    pub(super) fn takes(self, kind: Kind) -> bool {
        let Self(port, way) = self;
        if kind.is_certificate() {
            return port != Port::Http;
        }
        way != Way::ResumedConnection && (kind != Kind::Password || port == Port::Redis)
    }
}

/// What a client keeps between two uses of its credential.
pub(super) enum Session {
    /// Nothing, or a TLS session.
    Disconnected(Usage),
    Grpc(KvServiceClient<Channel>),
    Pipeline(mpsc::Sender<PipelineRequest>, Box<Streaming<PipelineResponse>>),
    Watch(Box<Streaming<WatchResponse>>),
    Redis(Box<Redis>),
    Subscription(Box<Redis>),
    Etcd(EtcdClient),
    EtcdWatch(Box<WatchStream>),
    Http(BufReader<TcpStream>),
    HttpWatch(BufReader<TcpStream>),
}

impl Session {
    /// Connects, and fails unless the credential is served.
    pub(super) async fn open(site: &Site, credential: &Credential, usage: Usage) -> Result<Self> {
        let Usage(port, way) = usage;
        let is_new = way == Way::NewConnection;
        let tls = if is_new { site.connector(credential.certificate.clone()) } else { credential.tls.clone() };
        let mut session = Self::connect(site, credential, port, &tls).await?;
        session.request(credential).await?;
        match way {
            Way::NewConnection | Way::ResumedConnection => Ok(Self::Disconnected(usage)),
            Way::OpenConnection => Ok(session),
            Way::Watch => session.watch(credential).await,
            Way::Pipeline => {
                let Self::Grpc(mut service) = session else { bail!("only the gRPC port has pipelines") };
                let (calls, queued) = mpsc::channel(1);
                let replies = service.pipeline(authorized(credential, queued)?).await?.into_inner();
                let mut pipeline = Self::Pipeline(calls, Box::new(replies));
                pipeline.request(credential).await?;
                Ok(pipeline)
            }
        }
    }

    /// Fails unless the session is served again, or receives the change of [`notify`].
    pub(super) async fn exercise(mut self, site: &Site, credential: &Credential) -> Result<()> {
        if let Self::Disconnected(usage) = self {
            return Self::open(site, credential, usage).await.map(drop);
        }
        self.request(credential).await
    }

    async fn connect(site: &Site, credential: &Credential, port: Port, tls: &Connector) -> Result<Self> {
        let node = site.cluster.node(1);
        Ok(match port {
            Port::Grpc => Self::Grpc(KvServiceClient::new(raw::tls_channel(&node.address(), tls).await?)),
            Port::Redis => Self::Redis(Box::new(Redis::log_in(site, credential, tls).await?)),
            Port::Etcd => {
                let etcd = EtcdClient::connect(&site.cluster.etcd_address(1, STORE), Some(tls)).await?;
                Self::Etcd(etcd.with_metadata("token", credential.bearer.as_deref().unwrap_or_default())?)
            }
            Port::Http => Self::Http(BufReader::new(TcpStream::connect(node.http_address()).await?)),
        })
    }

    /// Follows the key or the channel that has the user's name.
    async fn watch(self, credential: &Credential) -> Result<Self> {
        let key = credential.user.clone();
        match self {
            Self::Grpc(mut service) => {
                let keys = Some(start_watch::Keys::Key(key.into()));
                let start = StartWatch { header: raw::header(), keys, ..Default::default() };
                let first = WatchRequest { watch_id: 1, request: Some(watch_request::Request::Start(start)) };
                let requests = futures::StreamExt::chain(futures::stream::iter([first]), futures::stream::pending());
                let mut responses = service.watch(authorized(credential, requests)?).await?.into_inner();
                let started = responses.message().await?.and_then(|message| message.response);
                ensure!(matches!(started, Some(watch_response::Response::Started(_))), "{started:?}");
                Ok(Self::Watch(Box::new(responses)))
            }
            Self::Redis(mut redis) => redis.call(&["SUBSCRIBE", &key]).await.map(|_| Self::Subscription(redis)),
            Self::Etcd(etcd) => {
                let mut stream = etcd.watch(pb::WatchCreateRequest { key: key.into(), ..Default::default() }).await?;
                let created = stream.receive().await?;
                ensure!(!created.canceled, "{created:?}");
                Ok(Self::EtcdWatch(Box::new(stream)))
            }
            Self::Http(mut stream) => {
                http_get(&mut stream, credential, &format!("/v1/keyspaces/default/watch?prefix={key}")).await?;
                await_line(&mut stream, "data:").await?;
                Ok(Self::HttpWatch(stream))
            }
            Self::Disconnected(_)
            | Self::Pipeline(..)
            | Self::Watch(_)
            | Self::Subscription(_)
            | Self::EtcdWatch(_)
            | Self::HttpWatch(_) => bail!("only a new connection starts a watch"),
        }
    }

    /// Makes a request, or waits for the next change of a watch.
    async fn request(&mut self, credential: &Credential) -> Result<()> {
        let get = GetRequest { header: raw::header(), key: "any".into(), read: None };
        match self {
            Self::Disconnected(_) => bail!("there is no connection"),
            Self::Grpc(service) => drop(service.get(authorized(credential, get)?).await?),
            Self::Pipeline(calls, replies) => {
                let call = PipelineCall { id: 1, request: Some(pipeline_call::Request::Get(get)) };
                calls.try_send(PipelineRequest { calls: vec![call], ..Default::default() })?;
                let reply = loop {
                    if let Some(reply) = replies.message().await?.context("the stream has ended")?.replies.pop() {
                        break reply.response;
                    }
                };
                if let Some(pipeline_reply::Response::Failure(failure)) = reply {
                    bail!("{:?}", ServiceError::from_failure(failure));
                }
            }
            Self::Watch(responses) => loop {
                match responses.message().await?.and_then(|message| message.response) {
                    Some(watch_response::Response::Changes(batch)) if batch.changes.is_empty() => {}
                    Some(watch_response::Response::Changes(_)) => break,
                    Some(watch_response::Response::Ended(failure)) => {
                        bail!("{:?}", ServiceError::from_failure(failure))
                    }
                    other => bail!("{other:?}"),
                }
            },
            Self::Redis(redis) => drop(redis.call(&["ACL", "WHOAMI"]).await?),
            // A subscriber without permission only misses the message, which would precede the reply.
            Self::Subscription(redis) => {
                let first = redis.call(&["PING"]).await?;
                ensure!(format!("{first:?}").contains(&credential.user), "no message precedes {first:?}");
            }
            Self::Etcd(etcd) => drop(etcd.get("any").await?),
            Self::EtcdWatch(stream) => {
                let response = stream.receive().await?;
                ensure!(!response.events.is_empty(), "{response:?}");
            }
            Self::Http(stream) => http_get(stream, credential, "/v1/whoami").await?,
            Self::HttpWatch(stream) => await_line(stream, &credential.user).await?,
        }
        Ok(())
    }
}

/// Changes the keys and publishes to the channel that a user's watches follow.
pub(super) async fn notify(site: &Site, user: &str) -> Result<()> {
    site.operator.put(user.to_owned(), "v").await?;
    site.cluster.etcd_client(1, STORE).await?.put(user, "v").await?;
    Redis::handshake(site, &site.secured.operator).await?.call(&["PUBLISH", user, "v"]).await.map(drop)
}

/// Returns whether the node resumes a TLS session of this credential.
pub(super) async fn resumes(site: &Site, credential: &Credential) -> Result<bool> {
    let redis = Redis::handshake(site, &credential.tls).await?;
    Ok(redis.stream.get_ref().1.handshake_kind() == Some(HandshakeKind::Resumed))
}

fn authorized<T>(credential: &Credential, message: T) -> Result<Request<T>> {
    let mut request = Request::new(message);
    if let Some(bearer) = &credential.bearer {
        request.metadata_mut().insert("authorization", format!("Bearer {bearer}").parse()?);
    }
    Ok(request)
}

/// Sends a request, and requires the status 200. Skips the rest of the previous response.
async fn http_get(stream: &mut BufReader<TcpStream>, credential: &Credential, path: &str) -> Result<()> {
    let bearer = credential.bearer.as_deref().unwrap_or_default();
    let host = stream.get_ref().peer_addr()?;
    let request = format!("GET {path} HTTP/1.1\r\nHost: {host}\r\nAuthorization: Bearer {bearer}\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    await_line(stream, "HTTP/1.1 200").await
}

/// Reads up to a line that contains `part`. Fails at a refusal.
async fn await_line(stream: &mut BufReader<TcpStream>, part: &str) -> Result<()> {
    loop {
        let mut line = String::new();
        ensure!(stream.read_line(&mut line).await? > 0, "the connection is closed");
        ensure!(!line.contains("HTTP/1.1 401") && !line.contains("UNAUTHENTICATED"), "{line}");
        if line.contains(part) {
            return Ok(());
        }
    }
}

/// A Redis connection over TLS.
pub(super) struct Redis {
    stream: TlsStream<TcpStream>,
    unread: BytesMut,
}

impl Redis {
    /// Returns a connection that has been served.
    pub(super) async fn connect(site: &Site, credential: &Credential) -> Result<Self> {
        let mut redis = Self::log_in(site, credential, &credential.tls).await?;
        redis.call(&["ACL", "WHOAMI"]).await?;
        Ok(redis)
    }

    async fn handshake(site: &Site, tls: &Connector) -> Result<Self> {
        let stream = tls.connect("127.0.0.1", TcpStream::connect(&site.redis_address).await?).await?;
        Ok(Self { stream, unread: BytesMut::new() })
    }

    async fn log_in(site: &Site, credential: &Credential, tls: &Connector) -> Result<Self> {
        let mut redis = Self::handshake(site, tls).await?;
        if let Some(bearer) = &credential.bearer {
            redis.call(&["AUTH", bearer]).await?;
        } else if credential.kind == Kind::Password {
            redis.call(&["AUTH", &credential.user, PASSWORD]).await?;
        }
        Ok(redis)
    }

    async fn call(&mut self, words: &[&str]) -> Result<Reply> {
        let mut command = BytesMut::new();
        kv_resp::encode_command(words, &mut command);
        self.stream.write_all(&command).await?;
        self.stream.flush().await?;
        self.receive().await
    }

    /// Returns the next reply. An error reply is an error.
    pub(super) async fn receive(&mut self) -> Result<Reply> {
        loop {
            if let Some((reply, bytes)) = kv_resp::decode(&self.unread).ok().context("the reply is malformed")? {
                drop(self.unread.split_to(bytes));
                ensure!(!matches!(reply, Reply::Error(_)), "{reply:?}");
                return Ok(reply);
            }
            ensure!(self.stream.read_buf(&mut self.unread).await? > 0, "the connection is closed");
        }
    }
}
