//! Leases, locks, elections and consumer groups.

mod consumers;
mod jobs;
mod lease_expiry;
mod lease_owners;
mod leases;
mod locks;
