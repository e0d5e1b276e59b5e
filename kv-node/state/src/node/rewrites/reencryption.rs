//! Follows the re-encryption after `encrypt_at_rest` was switched or the storage key was rotated: rewrites the log and
//! the manifest, reports the progress, and then destroys the old keys.
//!
//! Invariants: no progress is stored. Each file names its key, so a restarted node continues with the files that are left.
//!
//! Not here: the choice of the key (`security::storage_encryption`); rewriting SST and blob files (`job`).

use std::io;
use std::sync::Arc;
use std::time::Duration;

use kv_node_base::log;
use kv_node_base::time::now_ms;
use kv_proto::pb::admin::v1::EncryptionStatus;
use tokio::time::Instant;

use crate::node::disk_usage;
use crate::node::shared::NodeShared;
use crate::security::audit::chain::Event;
use crate::security::backup_keys;
use crate::security::storage_encryption::EncryptionTarget;

/// A measurement reads the header of every file, so it is followed by a pause of this many times its duration.
const MEASURE_PAUSE_FACTOR: u32 = 4;

/// If no byte is re-encrypted for this long, the job has stalled. Long steps and transfers of replicas take less.
const NO_PROGRESS_MAX: Duration = Duration::from_secs(1800);

/// How long no file must have used an old key before the key is destroyed.
const UNUSED_KEY_GRACE: Duration = Duration::from_secs(2);

/// Interval between measurements once all files are rewritten.
const FINISHED_MEASURE_INTERVAL: Duration = Duration::from_secs(600);

/// The job's progress towards one target.
#[derive(Default)]
pub(super) struct Reencryption {
    target: EncryptionTarget,
    /// Whether any file needed rewriting. After a plain restart none does.
    had_work: bool,
    /// Since when no file has needed rewriting.
    clean_since: Option<Instant>,
    /// The bytes that still use an old key, and since when. `None` if no file does.
    pending: Option<(u64, Instant)>,
    next_measurement: Option<Instant>,
    is_finished: bool,
}

impl Reencryption {
    pub(super) fn has_stale_files(&self) -> bool {
        self.pending.is_some()
    }

    /// Does a bounded amount of work, and returns whether it has rewritten anything.
    pub(super) async fn pass(&mut self, shared: &Arc<NodeShared>) -> io::Result<bool> {
        if shared.encryption.status().is_none() {
            return Ok(false);
        }
        let target = shared.encryption.target();
        if self.target != target {
            *self = Self { target, ..Self::default() };
        }
        if self.next_measurement.is_none_or(|at| at <= Instant::now()) {
            self.follow_files(shared).await?;
        }
        let Some((bytes, since)) = self.pending else { return Ok(false) };
        let has_rewritten = shared.blocking(step).await?;
        if !has_rewritten && since.elapsed() >= NO_PROGRESS_MAX {
            return Err(io::Error::other(format!("{bytes} bytes are not being re-encrypted: restart the node")));
        }
        Ok(has_rewritten)
    }

    /// Shows why the job fails in `kvctl encryption status`, unless all files are done.
    pub(super) fn report_problem(&self, shared: &NodeShared, problem: Option<&str>) {
        let problem = problem.filter(|_| !self.is_finished).unwrap_or_default();
        shared.encryption.report(self.target, |status| problem.clone_into(&mut status.problem));
    }

    async fn follow_files(&mut self, shared: &Arc<NodeShared>) -> io::Result<()> {
        let (started, target) = (Instant::now(), self.target);
        let pending_bytes = shared.blocking(move |shared| measure(shared, target)).await?;
        let mut pause = started.elapsed() * MEASURE_PAUSE_FACTOR;
        let earlier = self.pending.take();
        if let Some(bytes) = pending_bytes {
            let pending = earlier.filter(|(earlier, _)| *earlier == bytes).or(Some((bytes, started)));
            *self = Self { target, had_work: true, pending, ..Self::default() };
        } else if self.clean_since.get_or_insert(started).elapsed() >= UNUSED_KEY_GRACE {
            if !self.is_finished {
                self.finish(shared).await?;
            }
            self.is_finished = true;
            pause = FINISHED_MEASURE_INTERVAL;
        }
        self.next_measurement = Some(Instant::now() + pause);
        Ok(())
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

/// Reports the sizes of the engines' files, and returns the size of those that must be rewritten, if any.
fn measure(shared: &NodeShared, target: EncryptionTarget) -> io::Result<Option<u64>> {
    if shared.config.is_in_memory() {
        return Ok(None);
    }
    let context = shared.host.context();
    let mut sizes: Vec<_> = context.log().bytes_by_key()?.into_iter().chain(context.data().bytes_by_key()?).collect();
    let total_bytes = sizes.iter().map(|(_, bytes)| bytes).sum();
    sizes.retain(|(key, _)| *key != target.key.map(|(_, id)| id));
    let pending_bytes = sizes.iter().map(|(_, bytes)| bytes).sum();
    shared.encryption.report(target, |status| {
        status.total_bytes = total_bytes;
        status.pending_bytes = pending_bytes;
        status.is_finished &= sizes.is_empty();
    });
    Ok((!sizes.is_empty()).then_some(pending_bytes))
}

/// Rewrites a part of the log and the manifest, and returns whether either needed it.
fn step(shared: &NodeShared) -> io::Result<bool> {
    if shared.is_read_only() {
        return Err(io::Error::other("the disk has too little free space to rewrite files"));
    }
    let context = shared.host.context();
    Ok(context.log().reencrypt_step()? | context.data().reencrypt_manifest()?)
}

/// Returns the node's progress for its status report. A finished job measures rarely, so `with_sizes` replaces its
/// total by the current one. Blocking.
pub(in crate::node) fn status(shared: &NodeShared, with_sizes: bool) -> Option<EncryptionStatus> {
    let mut status = shared.encryption.status()?;
    let config = &shared.config;
    // The simulation's files are not in the directory.
    if with_sizes && status.is_finished && !config.is_in_memory() && !cfg!(feature = "sim") {
        status.total_bytes = disk_usage::engine_bytes(&config.data_dir);
    }
    // Without a configured file, the node uses the secret that it received for its join token.
    let is_received = config.cluster_secret_file.as_os_str().is_empty();
    let paths = config.cluster_secret_file.canonicalize().ok().zip(config.data_dir.canonicalize().ok());
    Some(EncryptionStatus {
        has_secret_in_data_dir: is_received || paths.is_some_and(|(secret, directory)| secret.starts_with(directory)),
        old_backup_key_ids: backup_keys::old_ids(&shared.key_store, &shared.keyring.secrets()),
        ..status
    })
}
