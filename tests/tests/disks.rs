//! Disks that are damaged, full or slow, or that lose power. The long tier runs these tests in its part `disks`.

mod bad_disks;
mod blob_files;
mod damaged_files;
mod disk_full;
mod first_start;
mod flow_control;
mod power_cut;
mod read_ahead;
mod slow_disks;
mod space_bound;
