//! Measures a node's SST and blob files, and checks that faults have left none behind.

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use kv_proto::pb::admin::v1::GetDiskUsageRequest;
use kv_proto::pb::admin::v1::disk_service_client::DiskServiceClient;
use kv_tier::HANG_TIMEOUT;
use tonic::Code;

use crate::clients::raw;
use crate::cluster::Cluster;
use crate::files::files_below;
use crate::servers::node::NodeProcess;
use crate::wait;

/// Returns the size of each SST and blob file in the node's directory, without asking the node.
pub fn sizes(node: &NodeProcess) -> Result<BTreeMap<PathBuf, u64>> {
    let files = files_below(&node.data_dir().join("data"))?.into_iter();
    let files = files.filter(|file| file.extension().is_some_and(|found| found == "sst" || found == "blob"));
    // The node may have deleted a file meanwhile.
    Ok(files.filter_map(|file| file.metadata().ok().map(|metadata| (file, metadata.len()))).collect())
}

/// Returns the sum of [`sizes`].
pub fn bytes(node: &NodeProcess) -> Result<u64> {
    Ok(sizes(node)?.values().sum())
}

/// Fails if a running node keeps a file that RocksDB does not list. Waits, because that is also true of the output of a
/// running flush or compaction. Nodes of earlier releases cannot report such files.
pub async fn check_referenced(cluster: &Cluster) -> Result<()> {
    for node in cluster.nodes().filter(|node| node.is_started()) {
        wait::until(&format!("node {} to have no unreferenced file", node.number()), HANG_TIMEOUT, || async {
            let mut service = DiskServiceClient::new(raw::channel(&node.address()).await?);
            let usage = match service.get_disk_usage(GetDiskUsageRequest { node_ids: Vec::new(), only_own: true }).await
            {
                Err(status) if status.code() == Code::Unimplemented => return Ok(()),
                response => response?.into_inner().nodes.pop().context("the response has no node")?,
            };
            let files = usage.unreferenced_files;
            ensure!(files == 0, "it has {files}, with {} bytes", usage.unreferenced_bytes);
            Ok(())
        })
        .await?;
    }
    Ok(())
}
