//! The connection on which a following import asks its Redis server for the replication offset, and pauses it.
//!
//! Invariants: every offset belongs to the history that the import replicates. A server starts another history, with
//! another replication ID, when it restarts or is promoted, and the address may also lead to another server by now.
//!
//! Not here: the connection that receives the changes (`replica`).

use std::time::Duration;

use crate::commands::transfer::redis::address::Address;
use crate::commands::transfer::redis::server::RedisConnection;
use crate::io::exit::Failure;

/// A connection to the server from which the snapshot came.
pub(super) struct Primary<'a> {
    pub(super) address: &'a Address,
    replication_id: &'a str,
    pub(super) connection: RedisConnection,
}

impl<'a> Primary<'a> {
    /// Fails unless the server at the address still has this replication ID.
    pub(super) async fn connect(
        address: &'a Address,
        replication_id: &'a str,
        within: Duration,
    ) -> Result<Self, Failure> {
        // The address has worked before, so the caller's hint applies: the import must start again.
        let connection = RedisConnection::connect(address, within).await.map_err(|failure| failure.advise(""))?;
        let mut primary = Self { address, replication_id, connection };
        primary.offset().await?;
        Ok(primary)
    }

    /// Opens another connection to the same server.
    pub(super) async fn reconnect(&self, within: Duration) -> Result<Self, Failure> {
        Self::connect(self.address, self.replication_id, within).await
    }

    /// Returns the server's replication offset in bytes.
    pub(super) async fn offset(&mut self) -> Result<u64, Failure> {
        let info = self.connection.info("replication").await?;
        if info.get("role") != "master" {
            return Err(self.connection.failed("it has become a replica, so writes go elsewhere"));
        }
        if info.get("master_replid") != self.replication_id {
            let why = format!(
                "{} has restarted, failed over or been replaced, so its later changes were not received: its \
                 replication ID has changed",
                self.address
            );
            let advice = "the target databases are out of date, and their keys do not expire. Keep the server running, \
                          check that it still has its data, and start again with --overwrite";
            return Err(Failure::no("SOURCE_CHANGED", why).advise(advice));
        }
        info.get("master_repl_offset").parse().map_err(|_| self.connection.failed("INFO reports no replication offset"))
    }
}

#[cfg(test)]
mod tests {
    use kv_tier::HANG_TIMEOUT;
    use tokio::io::AsyncWriteExt as _;
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    /// Accepts a connection, and sends the replies to its `PING` and to one `INFO` for each replication ID.
    async fn serve(listener: &TcpListener, replication_ids: &[&str]) -> TcpStream {
        let (mut socket, _) = listener.accept().await.unwrap();
        socket.write_all(b"+PONG\r\n").await.unwrap();
        for id in replication_ids {
            let info = format!("role:master\r\nmaster_replid:{id}\r\nmaster_repl_offset:7\r\n");
            let reply = format!("${}\r\n{info}\r\n", info.len());
            socket.write_all(reply.as_bytes()).await.unwrap();
        }
        socket
    }

    #[tokio::test]
    async fn another_replication_id_is_refused_on_an_open_and_on_a_new_connection() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = Address::parse(&format!("redis://{}", listener.local_addr().unwrap())).unwrap();
        let connecting = Primary::connect(&address, "first", HANG_TIMEOUT);
        let (primary, _socket) = tokio::join!(connecting, serve(&listener, &["first", "first", "promoted"]));
        let mut primary = primary.unwrap();
        assert_eq!(primary.offset().await, Ok(7));
        let promoted = primary.offset().await.unwrap_err();
        assert!(promoted.message().contains("replication ID has changed"), "{promoted}");

        let (reconnected, _socket) = tokio::join!(primary.reconnect(HANG_TIMEOUT), serve(&listener, &["restarted"]));
        assert_eq!(reconnected.err(), Some(promoted));
    }
}
