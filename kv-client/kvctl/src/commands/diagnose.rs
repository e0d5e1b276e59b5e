//! Commands that report the health and performance of the cluster.

pub(crate) mod capacity;
pub(crate) mod debug;
pub(crate) mod disk;
pub(crate) mod doctor;
pub(crate) mod health;
pub(crate) mod status;
pub(crate) mod slow;
pub(crate) mod advise;
pub(crate) mod bench;
