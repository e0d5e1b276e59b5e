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
