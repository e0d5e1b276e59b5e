//! Disables CPU sleep states during a measurement.
//!
//! Waking a CPU can take longer than the work it is woken for, especially in a virtual machine. While the PM QoS
//! latency limit is zero, idle CPUs poll instead of sleeping, if the kernel has a polling state (Linux,
//! `Documentation/power/pm_qos_interface.rst`).
//!
//! Not here: the measurement (versus).

use std::fs::{File, OpenOptions};
use std::io::Write as _;

use anyhow::{Context as _, Result, ensure};

/// Holds the limit for as long as it is open.
const DEVICE: &str = "/dev/cpu_dma_latency";

/// Holds the name of the shallowest idle state.
const LIGHTEST: &str = "/sys/devices/system/cpu/cpu0/cpuidle/state0/name";

/// A guard that keeps CPUs from sleeping until it is dropped.
#[derive(Debug)]
pub(crate) struct Awake(#[expect(dead_code, reason = "the open file holds the limit")] File);

impl Awake {
    /// Disables sleep states for the whole machine. Needs write access to the device.
    pub(crate) fn keep() -> Result<Self> {
        let lightest = std::fs::read_to_string(LIGHTEST).context(LIGHTEST)?;
        ensure!(lightest.trim() == "POLL", "{LIGHTEST}: {:?} is not a polling state", lightest.trim());
        let mut device = OpenOptions::new().write(true).open(DEVICE).context(DEVICE)?;
        device.write_all(&0_i32.to_ne_bytes()).context(DEVICE)?;
        Ok(Self(device))
    }
}
