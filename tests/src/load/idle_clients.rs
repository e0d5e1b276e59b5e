//! Opens client connections that make one request and then stay idle.
//!
//! Not here: clients that keep sending (load).

use std::any::Any;

use anyhow::{Context as _, Result, ensure};
use futures::{StreamExt as _, stream};
use kv_client::latest::access::SaveUserRequest;
use kv_proto::pb::v1::{GetRequest, PipelineCall, PipelineRequest, pipeline_call};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncWrite, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;

use crate::clients::{raw, secured};
use crate::cluster::Cluster;

const USER: &str = "idle";
const PASSWORD: &str = "correct-horse";

/// An open connection. Dropping it disconnects.
pub type IdleClient = Box<dyn Any>;

/// The protocol of a connection, and its one request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClientKind {
    /// A Redis PING, after AUTH with a password if the cluster is secure.
    Redis,
    /// A unary gRPC get, as from generated stubs.
    GrpcUnary,
    /// A get on a pipeline stream that stays open, as from the client libraries.
    GrpcStream,
}

impl ClientKind {
    /// Connects and makes the request. Uses TLS if the address is registered as [`secured`].
    pub async fn open(self, address: &str) -> Result<IdleClient> {
        let get = GetRequest { header: raw::header(), key: "idle".into(), read: None };
        match self {
            Self::Redis => open_redis(address).await,
            Self::GrpcUnary => {
                let mut kv = raw::kv(address).await?;
                kv.get(get).await?;
                Ok(Box::new(kv))
            }
            Self::GrpcStream => {
                let mut kv = raw::kv(address).await?;
                let calls = vec![PipelineCall { id: 1, request: Some(pipeline_call::Request::Get(get)) }];
                let requests = stream::iter([PipelineRequest { calls, ..Default::default() }]).chain(stream::pending());
                let mut replies = kv.pipeline(requests).await?.into_inner();
                replies.message().await?.context("the stream ended without a reply")?;
                Ok(Box::new((kv, replies)))
            }
        }
    }
}

async fn open_redis(address: &str) -> Result<IdleClient> {
    let mut socket = TcpStream::connect(address).await?;
    socket.set_nodelay(true)?;
    let Some(secured) = secured::of(address) else {
        expect_reply(&mut socket, "PING", "+PONG").await?;
        return Ok(Box::new(socket));
    };
    let mut socket = secured.anonymous_connector()?.connect("localhost", socket).await?;
    expect_reply(&mut socket, &format!("AUTH {USER} {PASSWORD}"), "+OK").await?;
    expect_reply(&mut socket, "PING", "+PONG").await?;
    Ok(Box::new(socket))
}

/// Sends an inline Redis command, and checks its reply of one line.
pub async fn expect_reply(
    socket: &mut (impl AsyncRead + AsyncWrite + Unpin),
    command: &str,
    expected: &str,
) -> Result<()> {
    socket.write_all(format!("{command}\r\n").as_bytes()).await?;
    socket.flush().await?;
    let mut reply = String::new();
    BufReader::new(socket).read_line(&mut reply).await?;
    ensure!(reply.trim_end() == expected, "the reply is {reply:?} instead of {expected:?}");
    Ok(())
}

/// Creates the user that Redis clients of a secure cluster log in as.
pub async fn create_user(cluster: &Cluster) -> Result<()> {
    let password = Some(PASSWORD.to_owned());
    let user = SaveUserRequest { name: USER.to_owned(), create: true, password, ..SaveUserRequest::default() };
    cluster.client().await?.admin().latest().save_user(user).await?;
    Ok(())
}

/// Raises this process's soft limit on open files to its hard limit, and returns that.
pub fn raise_file_limit() -> Result<u64> {
    let limit = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit })?;
    Ok(limit.maximum.unwrap_or(u64::MAX))
}
