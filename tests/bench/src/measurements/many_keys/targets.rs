//! Load targets that kv-load lacks: a RESP server, and kv with puts that are replaced by other writes.
//!
//! Not here: the fixed RESP loads on cached keys, which need a cheaper generator (`redis::generator`).

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail};
use bytes::Bytes;
use futures::future::try_join_all;
use kv_client::Keyspace;
use kv_load::{Answer, Operation, Target};
use kv_resp::Reply;
use tokio::sync::Mutex;

use crate::measurements::redis::connection::{Connection, REPLY_TIMEOUT};

/// Outlasts the benchmark.
const TTL: Duration = Duration::from_secs(24 * 3600);

/// One connection to a RESP server.
#[derive(Clone, Debug)]
pub(super) struct RespTarget(Arc<Mutex<Connection>>);

/// Sends another write in the place of each put.
#[derive(Clone, Debug)]
pub(super) enum Write {
    Delete(Keyspace),
    PutWithTtl(Keyspace),
}

impl RespTarget {
    pub(super) async fn connect(address: &str) -> Result<Self> {
        Ok(Self(Arc::new(Mutex::new(Connection::open(address).await?))))
    }

    /// Opens a connection for each caller.
    pub(super) async fn for_callers(address: &str, callers: usize) -> Result<Vec<Self>> {
        try_join_all((0..callers).map(|_| Self::connect(address))).await
    }

    async fn call(&self, words: &[&[u8]]) -> Result<Reply> {
        self.0.lock().await.call(words, REPLY_TIMEOUT).await
    }

    async fn get(&self, key: &[u8]) -> Result<u64> {
        Ok(found(&self.call(&[b"GET", key]).await?))
    }

    async fn set(&self, key: &[u8], value: &[u8]) -> Result<u64> {
        self.call(&[b"SET", key, value]).await.map(|_| 1)
    }

    /// Only Kvrocks keeps its keys in order. Its cursor is an underscore and the key after which the scan continues.
    async fn scan(&self, after: &[u8], limit: usize) -> Result<u64> {
        let (cursor, limit) = ([b"_", after].concat(), limit.to_string());
        let reply = self.call(&[b"SCAN", &cursor, b"COUNT", limit.as_bytes()]).await?;
        let keys = scanned_keys(&reply)?;
        if keys.first().is_some_and(|first| **first < *after) {
            bail!("a scan after {} began before that key", after.escape_ascii());
        }
        if keys.is_empty() {
            return Ok(0);
        }
        let words: Vec<&[u8]> = std::iter::once(b"MGET".as_slice()).chain(keys).collect();
        Ok(found(&self.call(&words).await?))
    }

    async fn set_all(&self, entries: &[(Bytes, Bytes)]) -> Result<u64> {
        let mut words: Vec<&[u8]> = vec![b"MSET"];
        words.extend(entries.iter().flat_map(|(key, value)| [&**key, &**value]));
        self.call(&words).await.map(|_| entries.len() as u64)
    }
}

impl Target for RespTarget {
    type Error = anyhow::Error;

    async fn operate(&self, operation: Operation) -> Result<Answer> {
        Ok(Answer::Keys(match operation {
            Operation::Get(key) => self.get(&key).await?,
            Operation::Put(key, value) => self.set(&key, &value).await?,
            Operation::ReadModifyWrite(key, value) => {
                self.get(&key).await?;
                self.set(&key, &value).await?
            }
            Operation::Scan(after, limit) => self.scan(&after, limit).await?,
            Operation::Batch(entries) => self.set_all(&entries).await?,
            Operation::CompareAndSet(..) => bail!("a RESP target has no compare-and-set"),
        }))
    }
}

impl Target for Write {
    type Error = anyhow::Error;

    async fn operate(&self, operation: Operation) -> Result<Answer> {
        let Operation::Put(key, value) = operation else { bail!("this target replaces only puts") };
        match self {
            Self::Delete(keyspace) => drop(keyspace.delete(key).await?),
            Self::PutWithTtl(keyspace) => drop(keyspace.put(key, value).ttl(TTL).await?),
        }
        Ok(Answer::Keys(1))
    }
}

/// Counts the values in the reply to `GET` or `MGET`.
fn found(reply: &Reply) -> u64 {
    if let Reply::Array(values) = reply {
        values.iter().map(found).sum()
    } else {
        matches!(reply, Reply::Bulk(_)).into()
    }
}

fn scanned_keys(reply: &Reply) -> Result<Vec<&[u8]>> {
    if let Reply::Array(parts) = reply
        && let [_cursor, Reply::Array(keys)] = parts.as_slice()
    {
        return Ok(keys
            .iter()
            .filter_map(|key| if let Reply::Bulk(key) = key { Some(&**key) } else { None })
            .collect());
    }
    bail!("SCAN replied with {reply:?}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_present_values_count_and_a_scan_reply_yields_its_keys() {
        let bulk = |text: &'static str| Reply::Bulk(text.into());
        let values = Reply::Array(vec![bulk("a"), Reply::Null, bulk("b")]);
        assert_eq!([&bulk("a"), &Reply::Null, &values].map(found), [1, 0, 2]);
        let page = Reply::Array(vec![bulk("_b"), Reply::Array(vec![bulk("a"), bulk("b")])]);
        assert_eq!(scanned_keys(&page).unwrap(), [b"a", b"b"]);
        assert!(scanned_keys(&values).is_err());
    }
}
