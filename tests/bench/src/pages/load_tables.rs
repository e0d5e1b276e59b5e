//! Generates the tables of the comparisons with etcd and Valkey, transactions, background work and machine limits.
//!
//! Not here: comparisons between kv clusters (`scale_tables`), writing the pages (page).

use crate::markdown::{header, line, spread, spread_of, tenth};
use crate::measurements::limits::LIMITS;
use crate::measurements::redis::loads::LOADS;
use crate::record::{Limit, Record, Redis, Sample, Served, Transactions, cpu_us, median, whole};
use crate::shapes::SHAPES;

pub(crate) fn etcd(record: &Record) -> String {
    let mut text = header(1, &["load", "kv keys/s", "etcd keys/s", "ratio", "p50", "p99", "CPU", "client CPU"]);
    for shape in SHAPES {
        let Some(versus) = record.shapes.get(shape.name) else { continue };
        let both = |figure: fn(&Sample) -> f64| [&versus.kv, &versus.etcd].map(|all| median(all.iter().map(figure)));
        let [kv, etcd] = both(|sample| sample.keys_per_second);
        let cells = [
            shape.title.to_owned(),
            spread_of(&versus.kv, |sample| sample.keys_per_second),
            spread_of(&versus.etcd, |sample| sample.keys_per_second),
            if etcd > 0.0 { format!("{:.1} x", kv / etcd) } else { String::new() },
            both(|sample| sample.p50_us).map(whole).join(" / "),
            both(|sample| sample.p99_us).map(whole).join(" / "),
            both(|sample| sample.nodes_us).map(tenth).join(" / "),
            both(|sample| sample.own_us).map(tenth).join(" / "),
        ];
        line(&mut text, &cells);
    }
    text
}

pub(crate) fn redis(results: &Redis) -> String {
    let titles = ["commands/s", "kv", &results.version, "with two replicas", &results.kvrocks_version, "p99", "CPU"];
    let mut text = header(1, &titles);
    for load in LOADS {
        let samples = |served| results.samples(load.name, served);
        let pair = || [Served::Resp, Served::Single].map(samples).into_iter().filter(|samples| !samples.is_empty());
        let p99: Vec<_> = pair().map(|samples| whole(median(samples.iter().map(|sample| sample.p99_us)))).collect();
        let cpu: Vec<_> = pair().map(|samples| tenth(cpu_us(samples).unwrap_or_default())).collect();
        let systems = [Served::Resp, Served::Single, Served::Replicated, Served::Kvrocks];
        let mut cells = vec![load.title.to_owned()];
        cells.extend(systems.map(|served| spread_of(samples(served), |sample| sample.keys_per_second)));
        cells.extend([p99.join(" / "), cpu.join(" / ")]);
        line(&mut text, &cells);
    }
    text
}

pub(crate) fn transactions(record: &Record) -> String {
    let mut text = header(1, &["load", "clients", "/s", "p50", "p99", "attempts per commit"]);
    for row in &record.transactions {
        let mut cells = vec![row.what.clone(), row.clients.to_string()];
        cells.push(spread(&transaction_rates(row), whole));
        cells.extend([row.p50_us, row.p99_us].map(whole));
        cells.push(tenth(row.runs));
        line(&mut text, &cells);
    }
    text
}

/// Returns the throughput of each round. Results that were saved without rounds had one.
pub(crate) fn transaction_rates(load: &Transactions) -> Vec<f64> {
    if load.rounds.is_empty() {
        vec![load.per_second]
    } else {
        load.rounds.iter().map(|round| round.per_second).collect()
    }
}

/// Returns the latency of puts without and with each kind of background work.
pub(crate) fn background(record: &Record) -> String {
    let mut text = header(4, &["work", "puts without, ms", "puts with, ms", "other results"]);
    let pair = |milliseconds: [f64; 2]| milliseconds.map(tenth).join(" / ");
    let mut row =
        |title: &str, without, with, other: String| line(&mut text, &[title, &pair(without), &pair(with), &other]);
    if let Some(splits) = &record.splitting {
        let other = format!(
            "keys that stay: {} ms; {} puts/s",
            pair([splits.stayed_p50_ms, splits.stayed_p99_ms]),
            whole(splits.writes_per_second)
        );
        row("splits", [splits.calm_p50_ms, splits.calm_p99_ms], [splits.moved_p50_ms, splits.moved_p99_ms], other);
    }
    if let Some(backups) = &record.backups {
        let alone = [backups.alone_p50_ms, backups.alone_p99_ms];
        let [copied, restored] = [backups.copied_per_second, backups.restored_per_second].map(whole);
        let other = format!("a backup copies {copied} keys/s, and a restore writes {restored}");
        row("backups", alone, [backups.during_p50_ms, backups.during_p99_ms], other);
        let other = format!("the archive lags by up to {:.1} s", backups.behind_seconds);
        row("change archive", alone, [backups.archived_p50_ms, backups.archived_p99_ms], other);
    }
    if let Some(expiry) = &record.expiring {
        let before = [expiry.before_p50_us / 1e3, expiry.before_p99_us / 1e3];
        let other = format!("a node's data: {:.0} MiB before, {:.0} MiB after", expiry.loaded_mib, expiry.left_mib);
        row("expiry", before, [expiry.during_p50_us / 1e3, expiry.during_p99_us / 1e3], other);
    }
    if let Some(watched) = &record.watched {
        for (title, system) in [("watches", Some(&watched.kv)), ("watches in etcd", watched.etcd.as_ref())] {
            let Some(system) = system else { continue };
            let other = format!(
                "from put to event: {} ms; {} puts/s; {:.0} MiB more per node",
                pair([system.delivery_p50_ms, system.delivery_p99_ms]),
                whole(system.writes_per_second),
                system.node_mib
            );
            row(
                title,
                [system.alone_p50_ms, system.alone_p99_ms],
                [system.watched_p50_ms, system.watched_p99_ms],
                other,
            );
        }
    }
    text
}

pub(crate) fn limits(record: &Record) -> String {
    let mut text = header(1, &["limit", "/s", "p50, µs", "p99, µs"]);
    for (name, title) in LIMITS {
        let Some(limits) = record.limits.get(name) else { continue };
        let of = |figure: fn(&Limit) -> f64| whole(median(limits.iter().map(figure)));
        let rates: Vec<f64> = limits.iter().map(|limit| limit.per_second).collect();
        line(&mut text, &[title, &spread(&rates, whole), &of(|limit| limit.p50_us), &of(|limit| limit.p99_us)]);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::{Watched, WatchedSystem};

    #[test]
    fn watches_are_shown_beside_those_of_etcd_if_it_was_there() {
        let system = |delivery_p99_ms| WatchedSystem {
            writes_per_second: 5_000.0,
            alone_p50_ms: 1.0,
            alone_p99_ms: 2.0,
            watched_p50_ms: 3.0,
            watched_p99_ms: 4.0,
            events: 100,
            delivery_p50_ms: 5.0,
            delivery_p99_ms,
            node_mib: 70.0,
        };
        let table = |etcd| {
            let watched = Some(Watched { watches: 10_000, stalled: 1_000, kv: system(6.0), etcd });
            background(&Record { watched, ..Record::default() })
        };
        assert!(table(None).ends_with("event: 5.0 / 6.0 ms; 5,000 puts/s; 70 MiB more per node |\n"));
        assert!(table(Some(system(60.0))).contains("in etcd | 1.0 / 2.0 | 3.0 / 4.0 | from put to event: 5.0 / 60.0"));
    }

    #[test]
    fn redis_has_a_cell_for_each_system_that_served_a_load() {
        let samples =
            |keys_per_second| vec![Sample { keys_per_second, p99_us: 2.0, nodes_us: 3.0, ..Sample::default() }];
        let served = [(Served::Resp, samples(9_000.0)), (Served::Kvrocks, samples(7.0))].into();
        let text = redis(&Redis { loads: [("set-1".to_owned(), served)].into(), ..Redis::default() });
        assert!(text.contains("| SET, 1 client | 9,000 |  |  | 7 | 2 | 3.0 |"), "{text}");
    }
}
