//! Fault injection: broken networks, DNS, disks and clocks, CPU limits, and a server that violates the guarantees.

pub mod lying;
pub mod network;
pub mod dns;
pub mod disk;
pub mod image;
pub mod bad_disk;
pub mod cpu_limit;
pub mod clock;
