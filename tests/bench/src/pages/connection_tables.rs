//! Formats the tables of idle connections and reconnect storms.
//!
//! Not here: measuring (connections).

use crate::markdown::{header, line, tenth};
use crate::record::connections::{IdleConnections, Latency, ReconnectStorm};
use crate::record::whole;

/// A node's share of a million connections, on nine nodes of which three are lost.
const MODEL_CONNECTIONS: f64 = 167_000.0;

pub(crate) fn idle(rows: &[IdleConnections]) -> String {
    let titles = ["Clients", "Nodes", "Connections", "KiB each", "Idle CPU per node, %", "Get p50, µs", "Get p99, µs"];
    let mut text = header(1, &titles);
    for row in rows {
        let cells = [
            row.clients.clone(),
            row.nodes.to_string(),
            if row.connections == 0 { "0".to_owned() } else { whole(row.connections as f64) },
            tenth(row.connection_kib),
            format!("{:.1}", row.node_percent),
            whole(row.latency.p50_us),
            whole(row.latency.p99_us),
        ];
        line(&mut text, &cells);
    }
    text
}

/// Extrapolates the memory of each kind of client from its largest measurement on one node.
pub(crate) fn model(rows: &[IdleConnections]) -> String {
    let mut text = header(1, &["Clients", "Process, GiB per node", "`memory_budget` with an eighth for connections"]);
    let kinds = rows.chunk_by(|one, other| one.clients == other.clients && one.nodes == other.nodes);
    for row in kinds.filter_map(<[_]>::last).filter(|row| row.nodes == 1) {
        let gib = row.connection_kib * MODEL_CONNECTIONS / f64::from(1 << 20);
        line(&mut text, &[row.clients.clone(), tenth(gib), format!("{} GiB", (8.0 * gib).ceil())]);
    }
    text
}

pub(crate) fn storms(rows: &[ReconnectStorm]) -> String {
    let titles =
        ["Clients", "Connections", "Seconds", "Failed attempts", "Elections", "Get before, ms", "Get during, ms"];
    let mut text = header(1, &titles);
    for row in rows {
        let cells = [
            row.clients.clone(),
            whole(row.connections as f64),
            tenth(row.seconds),
            row.failed_attempts.to_string(),
            row.elections.to_string(),
            milliseconds(row.before),
            milliseconds(row.during),
        ];
        line(&mut text, &cells);
    }
    text
}

fn milliseconds(latency: Latency) -> String {
    [latency.p50_us, latency.p99_us, latency.max_us].map(|micros| tenth(micros / 1000.0)).join(" / ")
}
