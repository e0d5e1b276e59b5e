//! Generates the tables of the comparisons with etcd and Valkey, transactions, background work and machine limits.
//!
//! Not here: comparisons between kv clusters (`scale_tables`), writing the pages (page).

use crate::markdown::{decimals, header, line, spread_of, tenth};
use crate::measurements::limits::LIMITS;
use crate::measurements::redis::loads::LOADS;
use crate::record::{Limit, Record, Redis, Sample, Served, cpu_us, median, whole};
use crate::shapes::SHAPES;

pub(crate) fn etcd(record: &Record) -> String {
    let mut text = header(1, &["load", "kv keys/s", "etcd keys/s", "ratio", "p50", "p99", "CPU", "client CPU"]);
    for shape in SHAPES {
        let Some(versus) = record.shapes.get(shape.name) else { continue };
        let both = |figure: fn(&Sample) -> f64| [&versus.kv, &versus.etcd].map(|all| median(all.iter().map(figure)));
        let [kv, etcd] = both(|sample| sample.keys_per_second);
        let cells = [
            shape.title.to_owned(),
            spread_of(&versus.kv, |sample| sample.keys_per_second, whole),
            spread_of(&versus.etcd, |sample| sample.keys_per_second, whole),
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
        cells.extend(systems.map(|served| spread_of(samples(served), |sample| sample.keys_per_second, whole)));
        cells.extend([p99.join(" / "), cpu.join(" / ")]);
        line(&mut text, &cells);
    }
    text
}

pub(crate) fn transactions(record: &Record) -> String {
    let mut text = header(1, &["load", "clients", "/s", "p50", "p99", "attempts per commit"]);
    for row in &record.transactions {
        let mut cells = vec![row.what.clone(), row.clients.to_string()];
        cells.push(spread_of(&row.rounds, |round| round.per_second, whole));
        cells.push(spread_of(&row.rounds, |round| round.p50_us, whole));
        cells.push(spread_of(&row.rounds, |round| round.p99_us, whole));
        cells.push(tenth(median(row.attempts.iter().copied())));
        line(&mut text, &cells);
    }
    text
}

/// Formats the p50 and the p99 of the rounds.
fn latencies<T>(rounds: &[T], milliseconds: fn(&T) -> (f64, f64)) -> String {
    let p50 = spread_of(rounds, |round| milliseconds(round).0, tenth);
    format!("{p50} / {}", spread_of(rounds, |round| milliseconds(round).1, tenth))
}

/// Returns the latency of puts without and with each kind of background work.
pub(crate) fn background(record: &Record) -> String {
    let mut text = header(4, &["work", "puts without, ms", "puts with, ms", "other results"]);
    if let Some(rounds) = &record.splitting {
        let without = latencies(rounds, |round| (round.calm_p50_ms, round.calm_p99_ms));
        let with = latencies(rounds, |round| (round.moved_p50_ms, round.moved_p99_ms));
        let stayed = latencies(rounds, |round| (round.stayed_p50_ms, round.stayed_p99_ms));
        let rate = spread_of(rounds, |round| round.writes_per_second, whole);
        line(&mut text, &["splits", &without, &with, &format!("keys that stay: {stayed} ms; {rate} puts/s")]);
    }
    if let Some(rounds) = &record.backups {
        let without = latencies(rounds, |round| (round.alone_p50_ms, round.alone_p99_ms));
        let with = latencies(rounds, |round| (round.during_p50_ms, round.during_p99_ms));
        let copied = spread_of(rounds, |round| round.copied_per_second, whole);
        let restored = spread_of(rounds, |round| round.restored_per_second, whole);
        let other = format!("a backup copies {copied} keys/s, and a restore writes {restored}");
        line(&mut text, &["backups", &without, &with, &other]);
        let with = latencies(rounds, |round| (round.archived_p50_ms, round.archived_p99_ms));
        let lag = spread_of(rounds, |round| round.behind_seconds, decimals::<1>);
        line(&mut text, &["change archive", &without, &with, &format!("the archive lags by up to {lag} s")]);
    }
    if let Some(rounds) = &record.expiring {
        let without = latencies(rounds, |round| (round.before_p50_us / 1e3, round.before_p99_us / 1e3));
        let with = latencies(rounds, |round| (round.during_p50_us / 1e3, round.during_p99_us / 1e3));
        let loaded = spread_of(rounds, |round| round.loaded_mib, decimals::<0>);
        let left = spread_of(rounds, |round| round.left_mib, decimals::<0>);
        line(&mut text, &["expiry", &without, &with, &format!("a node's data: {loaded} MiB before, {left} MiB after")]);
    }
    let kv: Vec<_> = record.watched.iter().flatten().map(|round| &round.kv).collect();
    let etcd: Vec<_> = record.watched.iter().flatten().filter_map(|round| round.etcd.as_ref()).collect();
    for (title, rounds) in [("watches", kv), ("watches in etcd", etcd)].iter().filter(|(_, all)| !all.is_empty()) {
        let without = latencies(rounds, |round| (round.alone_p50_ms, round.alone_p99_ms));
        let with = latencies(rounds, |round| (round.watched_p50_ms, round.watched_p99_ms));
        let delivery = latencies(rounds, |round| (round.delivery_p50_ms, round.delivery_p99_ms));
        let rate = spread_of(rounds, |round| round.writes_per_second, whole);
        let mib = spread_of(rounds, |round| round.node_mib, decimals::<0>);
        let other = format!("from put to event: {delivery} ms; {rate} puts/s; {mib} MiB more per node");
        line(&mut text, &[*title, &without, &with, &other]);
    }
    text
}

/// Returns each limit beside the most similar load of the comparison with etcd.
pub(crate) fn limits(record: &Record) -> String {
    let mut text = header(1, &["limit", "/s", "p50, µs", "p99, µs", "similar load on kv", "kv keys/s"]);
    for (name, load, title) in LIMITS {
        let Some(limits) = record.limits.get(name) else { continue };
        let of = |figure: fn(&Limit) -> f64| whole(median(limits.iter().map(figure)));
        let rate = spread_of(limits, |limit| limit.per_second, whole);
        let kv = record.shapes.get(load).map(|versus| spread_of(&versus.kv, |sample| sample.keys_per_second, whole));
        let load = SHAPES.iter().find(|shape| shape.name == load).map_or(load, |shape| shape.title);
        let [p50, p99] = [of(|limit| limit.p50_us), of(|limit| limit.p99_us)];
        line(&mut text, &[title, &rate, &p50, &p99, load, &kv.unwrap_or_default()]);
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
            let watched = Some(vec![Watched { watches: 10_000, stalled: 1_000, kv: system(6.0), etcd }]);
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
