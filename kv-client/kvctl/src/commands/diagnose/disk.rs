//! `kvctl disk`: shows what occupies the data directories, by node and by keyspace.
//!
//! Not here: reclaiming space (`compact`).

use std::time::Duration;

use kv_proto::levels::DISK_USAGE;
use kv_proto::pb::admin::v1::GetDiskUsageRequest;
use kv_view::disk::{DataUsageView, DiskView};
use kv_view::human;
use serde_json::json;

use crate::context::Context;
use crate::io::exit::{Exit, Explain as _, Failure};
use crate::io::layout::wrap;
use crate::io::output::{Grid, Text, toned};
use crate::io::style::{Style, Tone};

/// A remedy is suggested only if it frees at least this much.
const REMEDY_BYTES_MIN: u64 = 1 << 20;

/// Arguments of `disk`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct DiskArgs {
    /// Show only these nodes [default: all]
    #[arg(long = "node", value_name = "ID", value_delimiter = ',')]
    nodes: Vec<u64>,
}

impl Context {
    /// Runs `disk`.
    pub(crate) async fn disk(&self, args: &DiskArgs) -> Result<Exit, Failure> {
        let request = GetDiskUsageRequest { node_ids: args.nodes.clone(), only_own: false };
        let usage = self.admin().get_disk_usage(request).await;
        let usage =
            usage.map_err(|error| error.read("show the disk usage").needing_level("disk usage reports", DISK_USAGE))?;
        let view = DiskView::of(&usage);
        self.output.show(json!(view), |style| report(&view, style))?;
        self.warn_of_unapplied_deletions(&args.nodes).await;
        Ok(if view.nodes.is_empty() { Exit::Unavailable } else { Exit::Ok })
    }
}

fn report(view: &DiskView, style: Style) -> String {
    let mut sections = Vec::new();
    if !view.nodes.is_empty() {
        sections.extend([nodes(view).render(style), keyspaces(view).render(style)]);
    }
    let lines: Vec<String> = notes(view).iter().map(|note| wrap(note, style.width, 2).join("\n  ")).collect();
    if !lines.is_empty() {
        sections.push(lines.join("\n"));
    }
    sections.join("\n\n")
}

fn size(bytes: u64) -> Text {
    human::size(bytes).into()
}

fn data_cells(data: &DataUsageView) -> [Text; 4] {
    [
        human::size_on_disk(data.live_bytes).into(),
        size(data.retained_bytes),
        size(data.pinned_bytes),
        size(data.garbage_bytes),
    ]
}

fn nodes(view: &DiskView) -> Grid {
    let mut grid =
        Grid::new(&[">NODE", ">USED?", ">LIVE", ">RETAINED", ">PINNED", ">GARBAGE", ">LOG", ">OTHER", ">FREE"]);
    for node in &view.nodes {
        let free = toned(human::size(node.disk_free_bytes), if node.read_only { Tone::Bad } else { Tone::Plain });
        let mut cells = vec![Text::from(node.node), size(node.used_bytes)];
        cells.extend(data_cells(&node.data));
        cells.extend([size(node.log_bytes), size(node.other_bytes), free]);
        grid.row(cells);
    }
    grid
}

fn keyspaces(view: &DiskView) -> Grid {
    let mut grid = Grid::new(&["KEYSPACE", ">USED", ">LIVE", ">RETAINED", ">PINNED", ">GARBAGE", ">RETENTION=-"]);
    for keyspace in &view.keyspaces {
        let mut cells = vec![Text::from(&keyspace.keyspace), human::size_on_disk(keyspace.data.total_bytes).into()];
        cells.extend(data_cells(&keyspace.data));
        cells.push(match keyspace.retention_seconds {
            0 => human::NOTHING.into(),
            seconds => human::duration(Duration::from_secs(seconds)).into(),
        });
        grid.row(cells);
    }
    grid
}

/// Returns what the tables lack, and the commands that free space.
fn notes(view: &DiskView) -> Vec<String> {
    let mut notes = Vec::new();
    for missing in &view.missing_nodes {
        notes.push(format!("Node {} is not included: {}", missing.node, missing.reason));
    }
    for node in view.nodes.iter().filter(|node| node.read_only) {
        notes.push(format!("Node {} is read-only for lack of space.", node.node));
    }
    let now_ms = human::now_ms();
    for keyspace in &view.keyspaces {
        for pin in &keyspace.pinned_by {
            notes.push(format!(
                "Keyspace {} is pinned by {}: the snapshot is {} old, and expires in {}.",
                keyspace.keyspace,
                pin.holder_name(),
                human::age(now_ms, pin.since_ms),
                human::left(Duration::from_millis(pin.expires_ms.saturating_sub(now_ms))),
            ));
        }
    }
    let is_large =
        |bytes: fn(&DataUsageView) -> u64| view.nodes.iter().any(|node| bytes(&node.data) >= REMEDY_BYTES_MIN);
    if is_large(|data| data.pinned_bytes) {
        notes.push("To release snapshots, which fails their readers: kvctl -k KEYSPACE pin release --all".to_owned());
    }
    if is_large(|data| data.retained_bytes) {
        notes.push("To retain less: kvctl keyspace update NAME --retention DURATION".to_owned());
    }
    if is_large(|data| data.garbage_bytes) {
        notes.push("Nodes reclaim garbage in the background. To reclaim it now: kvctl compact".to_owned());
    }
    notes
}
