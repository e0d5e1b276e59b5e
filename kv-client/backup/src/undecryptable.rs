//! Finds the values of an encrypted tenant's keyspace that none of its keys decrypts. Earlier releases could store
//! plaintext there, and one such value fails every scan that reaches it.
//!
//! A node's error does not name the key, because errors reach logs. So the search lists the keys without their values,
//! and reads them in batches.
//!
//! Not here: the wording of doctor's findings (kv-view).

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, StreamExt as _, TryStreamExt as _, stream};
use kv_client::{Keyspace, Result, ServiceError};
use kv_proto::phrases::UNDECRYPTABLE;

/// The timeout of a first attempt. The client repeats a read that cannot be decrypted until its timeout, because a key
/// rotation can temporarily cause the same error.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

/// The keys that are read together. If that fails, each is read alone, all at the same time.
const BATCH_KEYS: usize = 64;

/// Whether a read failed because a value cannot be decrypted.
pub(crate) fn is_undecryptable(error: &kv_client::Error) -> bool {
    matches!(error.service(), Some(ServiceError::Internal { why, .. }) if why.starts_with(UNDECRYPTABLE))
}

/// Returns whether the keyspace has a value that cannot be decrypted. This is faster than [`keys`].
///
/// # Errors
/// If the cluster fails in another way.
pub async fn exist(keyspace: &Keyspace) -> Result<bool> {
    let mut cursor = None;
    loop {
        let quick = keyspace.scan().timeout(PROBE_TIMEOUT).page(cursor.clone());
        let Some(page) = probe(quick, keyspace.scan().page(cursor)).await? else { return Ok(true) };
        cursor = page.next;
        if cursor.is_none() {
            return Ok(false);
        }
    }
}

/// Returns the keys whose values cannot be decrypted.
pub fn keys(keyspace: &Keyspace) -> impl Stream<Item = Result<Bytes>> {
    let listed = keyspace.scan().keys_only().stream().map_ok(|entry| entry.key);
    let batches = listed.try_chunks(BATCH_KEYS).map_err(|failed| failed.1);
    batches.and_then(|batch| among(keyspace, batch)).map_ok(|found| stream::iter(found).map(Ok)).try_flatten()
}

/// Returns the first such key, unless the search fails.
pub(crate) async fn first_key(keyspace: &Keyspace) -> Option<Bytes> {
    pin!(keys(keyspace)).next().await?.ok()
}

/// Returns those of the keys whose values cannot be decrypted.
///
/// # Errors
/// If the cluster fails in another way.
pub async fn among(keyspace: &Keyspace, keys: Vec<Bytes>) -> Result<Vec<Bytes>> {
    if keyspace.batch_get(keys.clone()).timeout(PROBE_TIMEOUT).await.is_ok() {
        return Ok(Vec::new());
    }
    let reads = keys.into_iter().map(|key| async move {
        let get = || keyspace.get(key.clone());
        let read = probe(get().timeout(PROBE_TIMEOUT), get()).await;
        read.map(|read| read.is_none().then_some(key))
    });
    Ok(futures::future::try_join_all(reads).await?.into_iter().flatten().collect())
}

/// Sends the `quick` read, and the `patient` one if that fails for another reason. Returns `None` if a value cannot be
/// decrypted.
async fn probe<T, R: IntoFuture<Output = Result<T>>>(quick: R, patient: R) -> Result<Option<T>> {
    let mut read = quick.await;
    if read.as_ref().is_err_and(|error| !is_undecryptable(error)) {
        read = patient.await;
    }
    match read {
        Err(error) if is_undecryptable(&error) => Ok(None),
        read => read.map(Some),
    }
}
