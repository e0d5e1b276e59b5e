//! Offline commands that run as root keep the owner of the node's files, and a file that the node may not read is
//! reported as such.
//!
//! Not here: what a recovery does with the shards (`recover_cluster`, `recover_shard`).

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::process::Command;

use anyhow::{Result, ensure};
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::files::files_below;
use rustix::process::geteuid;

/// The user and group of the container image.
const SERVICE_USER: &str = "10001:10001";

#[tokio::test(flavor = "multi_thread")]
async fn offline_commands_keep_the_owner_and_never_call_a_permission_error_damage() -> Result<()> {
    let mut cluster = Cluster::start(Settings::default().nodes(1).shards(1).encrypted()).await?;
    cluster.client().await?.put("key", "value").await?;
    cluster.node_mut(1).stop().await?;
    let directory = cluster.node(1).data_dir();
    if geteuid().is_root() {
        ensure!(Command::new("chown").args(["-R", SERVICE_USER]).arg(&directory).status()?.success());
    }
    let owner = directory.metadata()?;
    let one_shard = ["unsafe-recover-shard", "--shard", "2", "--accept-data-loss"];
    for command in [one_shard.as_slice(), ["unsafe-recover"].as_slice()] {
        let ran = cluster.node(1).run(command).await?;
        ensure!(ran.code == Some(0), "{ran:?}");
        for file in files_below(&directory)? {
            let now = file.metadata()?;
            ensure!((now.uid(), now.gid()) == (owner.uid(), owner.gid()), "{} has a new owner", file.display());
        }
    }

    let engine_files = ["data/LOCK", "CURRENT", "MANIFEST-", ".sst", "ACKNOWLEDGED", "segment-"];
    for name in engine_files.into_iter().chain(["identity.json", "storage-keys", "catalog.bin", "scratch"]) {
        let mut files = files_below(&directory)?;
        files.push(directory.join("data/scratch"));
        files.retain(|file| file.to_string_lossy().contains(name));
        let set_mode = |mode| files.iter().try_for_each(|file| fs::set_permissions(file, Permissions::from_mode(mode)));
        set_mode(0o000)?;
        let error = cluster.node(1).run(&one_shard).await?.stderr;
        ensure!(error.contains("Permission denied") && error.contains(name), "{name}: {error}");
        ensure!(!error.contains("damaged") && !error.to_lowercase().contains("corrupt"), "{error}");
        set_mode(0o700)?;
    }
    cluster.start_all().await?;
    ensure!(cluster.client().await?.get("key").await?.is_some(), "the key is lost");
    cluster.finish().await
}
