//! The change stream behind watches: recent changes from memory, older changes from disk, and changes inherited in a
//! shard split or merge.

pub(super) mod buffer;
pub(super) mod catch_up;
pub(super) mod deletions;
pub(super) mod idle_periods;
pub(super) mod inherited;
