//! Turns encryption at rest on during the faults and rotates the storage keys. After the heal, every node must finish
//! rewriting its files, and no file may hold a value that was written before or after the switch.
//!
//! Not here: that the data survives, which the other workloads and the oracle judge.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use kv_node::config::live::encryption_enabled;
use kv_proto::levels::ENCRYPTION_AT_REST;
use kv_proto::pb::admin::v1::{RotateStorageKeysRequest, UpdateSettingsRequest};
use kv_workloads::context::{Context, Judgement, tolerate};
use rand::RngExt as _;

use crate::environment::connect;
use crate::world::World;

/// Has no repetitions, so that compression leaves it readable.
const MARKER: &str = "Zq7#Lw2!Xv9$Kp4";
/// About one rotation in ten seconds.
const ROTATION_PROBABILITY: f64 = 0.015;

pub(super) async fn run(context: Context, world: World) -> Result<Judgement> {
    let world = &world;
    let client = connect(world)?;
    let admin = client.admin().latest();
    context.retry(|| client.put("encryption/before", MARKER)).await?;
    find_marker(world)?.context("the search does not find the marker although encryption is off")?;
    context.await_level(ENCRYPTION_AT_REST).await;
    let enable = UpdateSettingsRequest { set: vec![encryption_enabled()], reset: Vec::new() };
    context.retry(|| admin.update_settings(enable.clone())).await?;
    context.retry(|| client.put("encryption/after", MARKER)).await?;
    let mut rng = context.rng(0);
    while context.pace(&mut rng).await {
        if rng.random_bool(ROTATION_PROBABILITY) {
            admin.rotate_storage_keys(RotateStorageKeysRequest {}).await.map(drop).or_else(tolerate)?;
        }
    }
    context.healed().await;
    let statuses = || world.running().iter().filter_map(|node| node.encryption.status()).collect::<Vec<_>>();
    let finished = async {
        while statuses().iter().filter(|status| status.is_finished).count() < world.plan.nodes {
            context.back_off().await;
        }
    };
    context.eventually(finished).await.with_context(|| format!("re-encryption does not finish: {:?}", statuses()))?;
    let violations = find_marker(world)?.iter().map(|file| format!("{} holds plaintext", file.display())).collect();
    // The two writes of the marker.
    Ok(Judgement { operations: 2, violations, ..Judgement::default() })
}

/// Returns a file of a node that holds the marker.
fn find_marker(world: &World) -> Result<Option<PathBuf>> {
    (0..world.plan.nodes).find_map(|node| search(&world.data_directory(node)).transpose()).transpose()
}

fn search(path: &Path) -> Result<Option<PathBuf>> {
    if !path.is_dir() {
        let holds = match fs::read(path) {
            // RocksDB's threads delete obsolete files.
            Err(error) if error.kind() == ErrorKind::NotFound => false,
            content => String::from_utf8_lossy(&content?).contains(MARKER),
        };
        return Ok(holds.then(|| path.to_owned()));
    }
    for entry in fs::read_dir(path)? {
        if let Some(file) = search(&entry?.path())? {
            return Ok(Some(file));
        }
    }
    Ok(None)
}
