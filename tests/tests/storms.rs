//! Clusters under load and injected faults, whose histories the checkers verify. The long tier runs these tests in
//! its part `storms`.

mod early_elections;
mod etcd_port;
mod negative_control;
mod nemesis;
mod network;
mod redis;
