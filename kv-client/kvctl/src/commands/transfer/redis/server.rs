//! A minimal RESP client for an external Redis or Valkey server, with TLS and authentication.
//!
//! Not here: the replication protocol (`import`).

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf as _, BytesMut};
use kv_client::Reply;
use kv_client::tls::roots::RootsVerifier;
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, RootCertStore};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use super::address::{Address, PASSWORD};
use crate::commands::data::redis::replies::{Words, bytes, refused, words};
use crate::io::exit::Failure;

/// Timeout of each read and write. It matches the default timeout of Redis replicas.
pub(super) const IO_TIMEOUT: Duration = Duration::from_secs(60);

const READ_BYTES: usize = 256 << 10;

trait Socket: AsyncRead + AsyncWrite + Unpin {}

impl<S: AsyncRead + AsyncWrite + Unpin> Socket for S {}

/// An authenticated connection.
pub(super) struct RedisConnection {
    socket: Box<dyn Socket>,
    name: String,
    /// Bytes received but not consumed yet.
    pub(super) input: BytesMut,
}

/// The fields of an `INFO` reply, in order.
pub(super) struct Info(Vec<(String, String)>);

impl RedisConnection {
    pub(super) async fn connect(address: &Address, within: Duration) -> Result<Self, Failure> {
        let connected = timeout(within, Self::handshake(address)).await;
        connected.map_err(|_| unreachable(address, "timed out"))?
    }

    async fn handshake(address: &Address) -> Result<Self, Failure> {
        let socket = open(address).await.map_err(|error| unreachable(address, &error.to_string()))?;
        let mut server = Self { socket, name: address.to_string(), input: BytesMut::new() };
        let command = match (&address.user, &address.password) {
            (Some(user), Some(password)) => words!["AUTH", user, password],
            (None, Some(password)) => words!["AUTH", password],
            (_, None) => words!["PING"],
        };
        let reply = server.try_call(command).await;
        let Reply::Error(text) = reply.map_err(|failure| failure.advise(other_scheme(address)))? else {
            return Ok(server);
        };
        // A server without AUTH echoes the arguments, including the password, so report only the error code.
        let kind = text.split(' ').next().unwrap_or_default();
        let failure = match (kind, &address.password) {
            ("NOAUTH", _) => Failure::no(kind, format!("{address} requires a password")),
            (_, Some(_)) => Failure::no(kind, format!("{address} does not accept this user and password ({kind})")),
            (_, None) => return Err(refused(&text).at(&server.name)),
        };
        Err(failure
            .advise(format!("the password comes from the URL, redis://USER:PASSWORD@{address}, or from {PASSWORD}")))
    }

    pub(super) fn failed(&self, why: impl std::fmt::Display) -> Failure {
        Failure::unavailable(format!("{}: {why}", self.name))
    }

    pub(super) async fn send(&mut self, commands: &[Words]) -> Result<(), Failure> {
        let mut out = BytesMut::new();
        commands.iter().for_each(|words| kv_resp::encode_command(words, &mut out));
        let sent = async {
            self.socket.write_all(&out).await?;
            self.socket.flush().await
        };
        let sent = timeout(IO_TIMEOUT, sent).await.unwrap_or_else(|late| Err(late.into()));
        sent.map_err(|error| self.failed(error))
    }

    /// Reads more bytes into `input`. Cancel-safe.
    pub(super) async fn fill(&mut self) -> Result<(), Failure> {
        self.input.reserve(READ_BYTES);
        match timeout(IO_TIMEOUT, self.socket.read_buf(&mut self.input)).await {
            Ok(Ok(0)) => Err(self.failed("it closed the connection")),
            Ok(Ok(_)) => Ok(()),
            Ok(Err(error)) => Err(self.failed(error)),
            Err(_) => Err(self.failed("no data received for a minute")),
        }
    }

    /// Sends the commands as one pipeline. Error replies are returned like any others.
    pub(super) async fn pipeline(&mut self, commands: &[Words]) -> Result<Vec<Reply>, Failure> {
        self.send(commands).await?;
        let mut replies = Vec::with_capacity(commands.len());
        while replies.len() < commands.len() {
            match kv_resp::decode(&self.input).map_err(|error| self.failed(error))? {
                Some((reply, length)) => {
                    self.input.advance(length);
                    replies.push(reply);
                }
                None => self.fill().await?,
            }
        }
        Ok(replies)
    }

    /// Sends one command. An error reply is returned like any other.
    pub(super) async fn try_call(&mut self, words: Words) -> Result<Reply, Failure> {
        Ok(self.pipeline(&[words]).await?.pop().unwrap_or(Reply::Null))
    }

    pub(super) async fn call(&mut self, words: Words) -> Result<Reply, Failure> {
        let name = words.first().map(|name| String::from_utf8_lossy(name).into_owned()).unwrap_or_default();
        let reply = self.try_call(words).await?;
        if let Reply::Error(text) = &reply {
            return Err(refused(text).doing(format!("{name} at {}", self.name)));
        }
        Ok(reply)
    }

    pub(super) async fn info(&mut self, section: &str) -> Result<Info, Failure> {
        let text = bytes(&self.call(words!["INFO", section]).await?);
        let field = |line: &str| line.split_once(':').map(|(name, value)| (name.to_owned(), value.to_owned()));
        let text = String::from_utf8_lossy(&text);
        Ok(Info(text.lines().filter(|line| !line.contains(char::is_control)).filter_map(field).collect()))
    }
}

impl Info {
    /// Returns a field's value, or an empty string if the field is missing.
    pub(super) fn get(&self, name: &str) -> &str {
        self.0.iter().find(|(known, _)| known == name).map_or("", |(_, value)| value)
    }

    /// For each line like `PREFIXrest:name=value,...`, yields `rest` and the value of `name`.
    pub(super) fn parts(&self, prefix: &str, name: &str) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().filter_map(move |(line, values)| {
            let value = values.split(',').find_map(|part| part.strip_prefix(name)?.strip_prefix('='))?;
            Some((line.strip_prefix(prefix)?, value))
        })
    }

    /// Returns the key count of each non-empty database.
    pub(super) fn databases(&self) -> BTreeMap<u64, u64> {
        self.parts("db", "keys").filter_map(|(number, keys)| number.parse().ok().zip(keys.parse().ok())).collect()
    }

    pub(super) fn is_cluster(&self) -> bool {
        self.get("cluster_enabled") == "1"
    }
}

async fn open(address: &Address) -> io::Result<Box<dyn Socket>> {
    let socket = TcpStream::connect((address.host.as_str(), address.port)).await?;
    socket.set_nodelay(true)?;
    if !address.is_secured {
        return Ok(Box::new(socket));
    }
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    let config = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()));
    let config = config.with_safe_default_protocol_versions().map_err(io::Error::other)?;
    let config = config.dangerous().with_custom_certificate_verifier(Arc::new(RootsVerifier::new(Arc::new(roots))));
    let connector = TlsConnector::from(Arc::new(config.with_no_client_auth()));
    let host = ServerName::try_from(address.host.clone()).map_err(io::Error::other)?;
    Ok(Box::new(connector.connect(host, socket).await?))
}

fn unreachable(address: &Address, why: &str) -> Failure {
    let advice = if why.contains("certificate") {
        "set SSL_CERT_FILE to a file of CA certificates to trust instead of the system's"
    } else if why.contains("refused") {
        "check the host and port"
    } else {
        other_scheme(address)
    };
    Failure::unavailable(format!("cannot connect to {address}: {why}")).advise(advice)
}

fn other_scheme(address: &Address) -> &'static str {
    if address.is_secured {
        "a server without TLS needs redis://; servers that require client certificates are not supported"
    } else {
        "check the host and port; a server with TLS needs rediss://"
    }
}
