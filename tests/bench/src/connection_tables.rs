//! Formats the tables of idle connections and reconnect storms.
//!
//! Not here: measuring (connections).

use crate::markdown::{header, line, tenth};
use crate::record::connections::{IdleConnections, Latency, ReconnectStorm};
use crate::record::whole;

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
