//! Leases, locks, elections and consumer groups.

mod consumer_retention;
mod consumers;
mod jobs;
mod lease_expiry;
mod lease_outages;
mod lease_owners;
mod lease_takeovers;
mod leases;
mod locks;
