//! A background job that rewrites the node's files after `encrypt_at_rest` was switched or the storage key was rotated,
//! and then destroys the old keys.
//!
//! Invariants: the job works at most half of the time. It stores no progress: each file names its key, so a restarted
//! node continues with the files that are left.
//!
//! Not here: the choice of the key (`security::storage_encryption`); how an engine rewrites a file (kv-raft).

use std::io;
use std::sync::Arc;
use std::time::Duration;

use kv_node_base::log;
use kv_node_base::time::now_ms;
use kv_proto::pb::admin::v1::EncryptionStatus;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::shared::NodeShared;
use crate::security::audit::chain::Event;
use crate::security::backup_keys;
use crate::security::storage_encryption::EncryptionTarget;

/// Interval between passes while there is nothing to rewrite.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How long a pass continues with further steps. It begins with a measurement, which reads the header of every file.
const PASS_DURATION: Duration = Duration::from_secs(3);

/// How long no file must have used an old key before the key is destroyed.
const UNUSED_KEY_GRACE: Duration = Duration::from_secs(2);

/// Interval between measurements once all files are rewritten.
const FINISHED_MEASURE_INTERVAL: Duration = Duration::from_secs(600);

const FAILURE_BACKOFF: Duration = Duration::from_secs(5);

/// The job's progress towards one target.
#[derive(Default)]
struct Reencryption {
    target: EncryptionTarget,
    /// Whether any file needed rewriting. After a plain restart none does.
    had_work: bool,
    /// Since when no file has needed rewriting.
    clean_since: Option<Instant>,
    /// When the job last found itself finished.
    finished_at: Option<Instant>,
}

/// Runs the job until cancelled.
pub(super) async fn run(shared: Arc<NodeShared>, cancel: CancellationToken) {
    let mut version = shared.current.watch();
    let mut job = Reencryption::default();
    while !cancel.is_cancelled() {
        if shared.encryption.status().is_none() {
            cancel.run_until_cancelled(version.changed()).await;
            continue;
        }
        let target = shared.encryption.target();
        if job.target != target {
            job = Reencryption { target, ..Reencryption::default() };
        }
        // A pass is never dropped, because the engines must not close during a step.
        let passed = job.pass(&shared, &cancel).await;
        let problem = passed.as_ref().err().map(ToString::to_string).unwrap_or_default();
        shared.encryption.report(target, |status| {
            if !problem.is_empty() && status.problem != problem {
                log::warn!(problem, "re-encryption is interrupted, and will be retried");
            }
            status.problem = problem;
        });
        cancel.run_until_cancelled(sleep(passed.unwrap_or(FAILURE_BACKOFF))).await;
    }
}

impl Reencryption {
    /// Does a bounded amount of work, and returns how long to pause.
    async fn pass(&mut self, shared: &Arc<NodeShared>, cancel: &CancellationToken) -> io::Result<Duration> {
        if self.finished_at.is_some_and(|at| at.elapsed() < FINISHED_MEASURE_INTERVAL) {
            return Ok(POLL_INTERVAL);
        }
        let started = Instant::now();
        let target = self.target;
        if shared.blocking(move |shared| measure(shared, target)).await? {
            *self = Self { target, had_work: true, ..Self::default() };
            let mut pause = started.elapsed();
            let until = Instant::now() + pause + PASS_DURATION;
            while cancel.run_until_cancelled(sleep(pause)).await.is_some() && Instant::now() < until {
                let step_started = Instant::now();
                if !shared.blocking(step).await? {
                    return Ok(POLL_INTERVAL);
                }
                pause = step_started.elapsed();
            }
            return Ok(Duration::ZERO);
        }
        if self.clean_since.get_or_insert(started).elapsed() >= UNUSED_KEY_GRACE {
            if self.finished_at.is_none() {
                self.finish(shared).await?;
            }
            self.finished_at = Some(started);
        }
        Ok(POLL_INTERVAL)
    }

    async fn finish(&self, shared: &Arc<NodeShared>) -> io::Result<()> {
        let target = self.target;
        shared.current.reencrypt().await?;
        let destroy = move |shared: &NodeShared| shared.encryption.destroy_old_keys(target).map_err(io::Error::other);
        if shared.blocking(destroy).await? && self.had_work {
            let on =
                target.key.map_or("plaintext".to_owned(), |(generation, _)| format!("key_generation={generation}"));
            log::info!(files = on, "re-encryption has finished");
            shared.audit.record_durably(Event { on, ..Event::of_node(now_ms(), "FinishReencryption") }).await;
        }
        shared.encryption.report(target, |status| status.is_finished = true);
        Ok(())
    }
}

/// Reports the sizes of the engines' files, and returns whether any file must be rewritten.
fn measure(shared: &NodeShared, target: EncryptionTarget) -> io::Result<bool> {
    if shared.config.is_in_memory() {
        return Ok(false);
    }
    let context = shared.host.context();
    let mut sizes: Vec<_> = context.log().bytes_by_key()?.into_iter().chain(context.data().bytes_by_key()?).collect();
    let total_bytes = sizes.iter().map(|(_, bytes)| bytes).sum();
    sizes.retain(|(key, _)| *key != target.key.map(|(_, id)| id));
    shared.encryption.report(target, |status| {
        status.total_bytes = total_bytes;
        status.pending_bytes = sizes.iter().map(|(_, bytes)| bytes).sum();
        status.is_finished &= sizes.is_empty();
    });
    Ok(!sizes.is_empty())
}

/// Runs a step of each engine, and returns whether either rewrote anything.
fn step(shared: &NodeShared) -> io::Result<bool> {
    if shared.is_read_only() {
        return Err(io::Error::other("the disk has too little free space to rewrite files"));
    }
    let context = shared.host.context();
    Ok(context.log().reencrypt_step()? | context.data().reencrypt_step(shared.disk_free_min())?)
}

/// Returns the node's progress for its status report. Blocking.
pub(super) fn status(shared: &NodeShared) -> Option<EncryptionStatus> {
    let status = shared.encryption.status()?;
    let config = &shared.config;
    // Without a configured file, the node uses the secret that it received for its join token.
    let is_received = config.cluster_secret_file.as_os_str().is_empty();
    let paths = config.cluster_secret_file.canonicalize().ok().zip(config.data_dir.canonicalize().ok());
    Some(EncryptionStatus {
        has_secret_in_data_dir: is_received || paths.is_some_and(|(secret, directory)| secret.starts_with(directory)),
        old_backup_key_ids: backup_keys::old_ids(&shared.key_store, &shared.keyring.secrets()),
        ..status
    })
}
