//! Participant state for two-phase commit: prepared transactions and the locks that they hold.

pub(super) mod prepared;
pub(super) mod locks;
