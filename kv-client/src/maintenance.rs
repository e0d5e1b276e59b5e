//! Marks the requests of bulk tools such as backups and imports. Flow control gives their writes only the spare write
//! rate, and `kvctl advise` does not blame an application for them.
//!
//! Not here: trace ids, which are scoped in the same way (`trace`).

tokio::task_local! {
    static IS_MAINTENANCE: ();
}

/// Runs `work` with all its requests marked as maintenance, except those of tasks that it spawns.
pub fn as_maintenance<W: Future>(work: W) -> impl Future<Output = W::Output> {
    IS_MAINTENANCE.scope((), work)
}

/// Returns whether the current task runs inside [`as_maintenance`].
pub(crate) fn is_maintenance() -> bool {
    IS_MAINTENANCE.try_with(|()| ()).is_ok()
}
