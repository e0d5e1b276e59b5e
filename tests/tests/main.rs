//! All tests against real nodes, in one program, so that they are linked once.
//!
//! Each directory is a subject, and the directories select the parts of the long tier (`scripts/proof`).

mod backup;
mod cluster;
mod combinations;
mod coordination;
mod data;
mod disks;
mod endurance;
mod etcd;
mod failpoints;
mod languages;
mod operations;
mod pressure;
mod protocol;
mod repository;
mod security;
mod servers;
mod storms;
mod transfer;
