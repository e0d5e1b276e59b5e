//! What a workload gets from the run, and what it returns.
//!
//! Not here: which workloads a seed has (workloads).

use std::time::Duration;

use rand::rngs::StdRng;
use tokio::time::sleep;

use crate::world::{Phase, World};

/// How often a workload that waits checks the state of the run.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A workload's verdict.
#[derive(Debug, Default)]
pub(crate) struct Judgement {
    /// Operations that a checker judged.
    pub(crate) operations: usize,
    pub(crate) violations: Vec<String>,
}

/// A workload's view of the run.
#[derive(Clone)]
pub(crate) struct Context {
    pub(crate) world: World,
    name: &'static str,
}

impl Context {
    pub(super) fn new(world: World, name: &'static str) -> Self {
        Self { world, name }
    }

    /// The source of randomness of one of the workload's processes.
    pub(crate) fn rng(&self, process: u64) -> StdRng {
        self.world.plan.rng(&format!("{}/{process}", self.name))
    }

    /// Waits while a fault needs the clients to be silent. Returns false once the load is over.
    pub(crate) async fn proceed(&self) -> bool {
        loop {
            let (phase, is_paused) = {
                let state = self.world.state.lock();
                (state.phase, state.silent || state.only_reads)
            };
            if phase != Phase::Load || !is_paused {
                return phase == Phase::Load;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until all faults have ended and the cluster has served again. A request may still time out afterwards.
    pub(crate) async fn healed(&self) {
        while self.world.state.lock().phase != Phase::Healed {
            sleep(POLL_INTERVAL).await;
        }
    }
}
