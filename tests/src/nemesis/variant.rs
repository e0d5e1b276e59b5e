//! Runs a storm from the start of its cluster to the line for docs/results/tests.md, in one of its variants.
//!
//! Not here: the storm itself (storm), and the additions of the variants (secure, standby, `small_caches`).

use std::fs::File;
use std::io::BufWriter;
use std::path::Path;

use anyhow::Result;

use super::schedule::Schedule;
use super::{secure, small_caches, standby, storm};
use crate::cluster::Cluster;
use crate::cluster::data_files;
use crate::load::mixed::{self, MixedLoad};

/// The deployment that a storm hits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Variant {
    /// One insecure cluster
    Plain,
    /// A secure cluster with encryption at rest, key rotation and a limited role
    Secure,
    /// A primary and a standby cluster, both with faults; the standby is promoted at the end
    Standby,
    /// One insecure cluster whose caches are too small for its data
    SmallCaches,
}

impl Variant {
    /// The kind of run that a random storm of this variant records.
    #[must_use]
    pub fn kind(self) -> &'static str {
        match self {
            Self::Plain => "cluster",
            Self::Secure => "secure",
            Self::Standby => "standby",
            Self::SmallCaches => "small-caches",
        }
    }

    /// The client groups of its full load. Re-encryption, cache misses and a second cluster need their share of the machine.
    #[must_use]
    pub fn client_groups(self) -> usize {
        match self {
            Self::Plain => mixed::CLIENT_GROUPS,
            Self::Secure | Self::SmallCaches => mixed::CLIENT_GROUPS / 2,
            Self::Standby => mixed::CLIENT_GROUPS / 4,
        }
    }

    /// Runs the storm and records it as a run of `kind`, also if it fails. Writes the clients' history to a file if one
    /// is named, and beside it the history of each workload with violations.
    pub async fn run(
        self,
        kind: &'static str,
        schedule: &Schedule,
        load: MixedLoad,
        history: Option<&Path>,
    ) -> Result<()> {
        let mut campaign = storm::campaign(kind, schedule);
        let settings = storm::settings(schedule.nodes);
        let settings = match self {
            Self::Plain | Self::Standby => settings,
            Self::Secure => settings.encrypted(),
            Self::SmallCaches => settings.line(small_caches::SETTING),
        };
        let mut cluster = Cluster::start(settings).await?;
        mixed::prepare(cluster.admin().await?).await?;
        let after = match self {
            Self::Plain => storm::run_prepared(&mut cluster, schedule, load).await?,
            Self::Secure => secure::run(&mut cluster, schedule, load, &mut campaign).await?,
            Self::Standby => standby::run(&mut cluster, schedule, load, &mut campaign).await?,
            Self::SmallCaches => small_caches::run(&mut cluster, schedule, load, &mut campaign).await?,
        };
        if let Some(file) = history {
            after.history.write(BufWriter::new(File::create(file)?))?;
            for (name, judgement) in &after.storm.workloads {
                if let Some(history) = &judgement.history {
                    history.write(BufWriter::new(File::create(file.with_extension(format!("{name}.jsonl")))?))?;
                }
            }
        }
        after.storm.conclude(&mut campaign)?;
        data_files::check_referenced(&cluster).await?;
        cluster.finish_storm().await?;
        campaign.finish()
    }
}
