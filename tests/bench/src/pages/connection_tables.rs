//! Formats the tables of idle connections and reconnect storms.
//!
//! Not here: measuring (connections).

use crate::markdown::{decimals, header, line, spread_of, tenth};
use crate::record::connections::{IdleConnections, Latency, ReconnectStorm};
use crate::record::{median, whole};
use crate::rounds::by_row;

/// A node's share of a million connections, on nine nodes of which three are lost.
const MODEL_CONNECTIONS: f64 = 167_000.0;

pub(crate) fn idle(results: &[Vec<IdleConnections>]) -> String {
    let titles = ["Clients", "Nodes", "Connections", "KiB each", "Idle CPU per node, %", "Get p50, µs", "Get p99, µs"];
    let mut text = header(1, &titles);
    for rounds in by_row(results) {
        let Some(row) = rounds.first() else { continue };
        let cells = [
            row.clients.clone(),
            row.nodes.to_string(),
            if row.connections == 0 { "0".to_owned() } else { whole(row.connections as f64) },
            if row.connections == 0 {
                String::new()
            } else {
                spread_of(&rounds, |round| round.connection_kib, decimals::<1>)
            },
            spread_of(&rounds, |round| round.node_percent, decimals::<1>),
            spread_of(&rounds, |round| round.latency.p50_us, whole),
            spread_of(&rounds, |round| round.latency.p99_us, whole),
        ];
        line(&mut text, &cells);
    }
    text
}

/// Extrapolates the memory of each kind of client from its largest measurement on one node.
pub(crate) fn model(results: &[Vec<IdleConnections>]) -> String {
    let mut text = header(1, &["Clients", "Process, GiB per node", "`memory_budget` with an eighth for connections"]);
    let with_median = |rounds: Vec<IdleConnections>| {
        let connection_kib = median(rounds.iter().map(|round| round.connection_kib));
        Some(IdleConnections { connection_kib, ..rounds.into_iter().next()? })
    };
    let rows: Vec<_> = by_row(results).into_iter().filter_map(with_median).collect();
    let kinds = rows.chunk_by(|one, other| one.clients == other.clients && one.nodes == other.nodes);
    for row in kinds.filter_map(<[_]>::last).filter(|row| row.nodes == 1) {
        let gib = row.connection_kib * MODEL_CONNECTIONS / f64::from(1 << 20);
        line(&mut text, &[row.clients.clone(), tenth(gib), format!("{} GiB", (8.0 * gib).ceil())]);
    }
    text
}

pub(crate) fn storms(results: &[Vec<ReconnectStorm>]) -> String {
    let titles =
        ["Clients", "Connections", "Seconds", "Failed attempts", "Elections", "Get before, ms", "Get during, ms"];
    let mut text = header(1, &titles);
    for rounds in by_row(results) {
        let Some(row) = rounds.first() else { continue };
        let cells = [
            row.clients.clone(),
            whole(row.connections as f64),
            spread_of(&rounds, |round| round.seconds, tenth),
            spread_of(&rounds, |round| round.failed_attempts as f64, decimals::<0>),
            spread_of(&rounds, |round| round.elections as f64, decimals::<0>),
            milliseconds(&rounds, |round| round.before),
            milliseconds(&rounds, |round| round.during),
        ];
        line(&mut text, &cells);
    }
    text
}

fn milliseconds(rounds: &[ReconnectStorm], latency: fn(&ReconnectStorm) -> Latency) -> String {
    let of = |micros: fn(Latency) -> f64| spread_of(rounds, |round| micros(latency(round)) / 1000.0, tenth);
    [of(|latency| latency.p50_us), of(|latency| latency.p99_us), of(|latency| latency.max_us)].join(" / ")
}
