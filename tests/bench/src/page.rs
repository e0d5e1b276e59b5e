//! Generates the tables of docs/performance.md and docs/profiling.md from the saved benchmark results.
//!
//! Invariants: only the text between a block's two markers is replaced.
//!
//! Not here: drawing the chart (plot).

use std::fmt::Write as _;
use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result};

use crate::capacity;
use crate::connection_tables;
use crate::goals::goals;
use crate::limits::LIMITS;
use crate::markdown::{line, tenth};
use crate::plot;
use crate::record::{Limit, Record, Run, Sample, Served, WatchedSystem, median, whole};
use crate::redis::loads::LOADS;
use crate::scale_tables;
use crate::shapes::SHAPES;
use crate::sizing;

const BEGIN: &str = "<!-- figures: written by scripts/bench -->";
const END: &str = "<!-- end of figures -->";

/// Updates both pages and the chart in `docs`.
pub(crate) fn publish(record: &Record, docs: &Path) -> Result<()> {
    fs::write(docs.join("images/performance.svg"), plot::svg(record))?;
    blocks(record).iter().try_for_each(|(page, begin, figures)| write_figures(&docs.join(page), begin, figures))
}

/// Returns the page, opening marker and text of every generated block.
fn blocks(record: &Record) -> Vec<(&'static str, String, String)> {
    let mut blocks = vec![
        ("performance.md", BEGIN.to_owned(), figures(record)),
        ("profiling.md", BEGIN.to_owned(), goal_table(record)),
        ("capacity.md", BEGIN.to_owned(), capacity::table(record.capacity.as_deref().unwrap_or_default())),
    ];
    for (name, table) in [
        ("shards", record.shards.as_ref().map(scale_tables::scaling)),
        ("nodes", record.nodes.as_ref().map(scale_tables::scaling)),
        ("light", record.light.as_ref().map(scale_tables::scaling)),
        ("idle", record.idle.as_ref().map(scale_tables::idle)),
        ("connections", record.connections.as_deref().map(connection_tables::idle)),
        ("reconnects", record.reconnects.as_deref().map(connection_tables::storms)),
        ("on-disk", record.on_disk.as_ref().map(scale_tables::on_disk)),
        ("throughput model", sizing::throughput(record)),
        ("storage model", record.on_disk.as_ref().map(sizing::storage)),
    ] {
        let begin = format!("<!-- {name}: written by scripts/bench -->");
        blocks.push(("performance.md", begin, table.unwrap_or_else(|| "Not measured.".to_owned())));
    }
    blocks
}

fn write_figures(page: &Path, begin: &str, figures: &str) -> Result<()> {
    let text = fs::read_to_string(page).with_context(|| format!("reading {}", page.display()))?;
    let text = replaced(&text, begin, figures)
        .with_context(|| format!("{} lacks the markers {begin} and {END}", page.display()))?;
    Ok(fs::write(page, text)?)
}

/// Returns the page with new figures after the marker `begin`, or `None` if a marker is missing.
fn replaced(text: &str, begin: &str, figures: &str) -> Option<String> {
    let (before, rest) = text.split_once(begin)?;
    let (_, after) = rest.split_once(END)?;
    Some(format!("{before}{begin}\n\n{}\n\n{END}{after}", figures.trim()))
}

fn figures(record: &Record) -> String {
    let sections = [
        runs(record),
        shape_table(record),
        transaction_table(record),
        expiry_table(record),
        splitting_table(record),
        backups_table(record),
        watched_table(record),
        redis_table(record),
        limit_table(record),
    ];
    let measured: Vec<&str> =
        sections.iter().map(|section| section.trim_end()).filter(|text| !text.is_empty()).collect();
    measured.join("\n\n")
}

/// Lists the runs, newest first, each with the benchmarks that no later run replaced.
fn runs(record: &Record) -> String {
    let mut text = String::new();
    for Run { machine, parts } in record.runs.iter().rev() {
        let what = if record.runs.len() == 1 { "All".to_owned() } else { parts.join(", ") };
        let rounds = parts.iter().filter_map(|part| record.shapes.get(part)).map(|versus| versus.kv.len()).max();
        let rounds = rounds.filter(|rounds| *rounds > 1);
        let rounds =
            rounds.map_or(String::new(), |rounds| format!("; loads and limits are medians of {rounds} rounds"));
        let etcd = if machine.etcd.is_empty() { String::new() } else { format!("; etcd {}", machine.etcd) };
        let _ = writeln!(
            text,
            "- {what}: measured {} at commit `{}` on {} cores of {}, {:.0} GiB of memory, Linux {}, {}{etcd}{rounds}.",
            machine.date,
            machine.commit,
            machine.cores,
            machine.processor,
            machine.memory_gib,
            machine.kernel,
            machine.file_system,
        );
    }
    text
}

fn goal_table(record: &Record) -> String {
    let mut text = "| measure | goal | measured | met |\n|---|---|---|---|\n".to_owned();
    for goal in goals(record) {
        let met = match goal.met {
            Some(true) => "yes",
            Some(false) => "**no**",
            None => "",
        };
        line(&mut text, &[goal.what, goal.goal, &goal.measured, met]);
    }
    text
}

fn shape_table(record: &Record) -> String {
    let mut text = "### Compared with etcd\n\n![Throughput of kv and etcd under the same loads](images/performance.svg)\n\n\
        Latencies are in microseconds. The last four columns are CPU microseconds per operation, for all three nodes \
        together and for the load generator. kv is built with profile-guided optimisation, trained on these \
        workloads among others; etcd is not ([effect of the \
        optimisation](adr/0022-production-builds-are-guided-by-a-profile.md)).\n\n\
        | load | kv /s | etcd /s | ratio | kv p50 | etcd p50 | kv p99 | etcd p99 | kv nodes | etcd nodes | kv client | etcd client |\n\
        |---|--:|--:|--:|--:|--:|--:|--:|--:|--:|--:|--:|\n"
        .to_owned();
    for shape in SHAPES {
        let Some(versus) = record.shapes.get(shape.name) else { continue };
        let both =
            |figure: fn(&Sample) -> f64| (median(versus.kv.iter().map(figure)), median(versus.etcd.iter().map(figure)));
        let mut cells = vec![shape.title.to_owned()];
        let (kv, etcd) = both(|sample| sample.keys_per_second);
        cells.extend([whole(kv), whole(etcd)]);
        cells.push(if etcd > 0.0 { format!("{:.1} x", kv / etcd) } else { String::new() });
        for (kv, etcd) in [both(|sample| sample.p50_us), both(|sample| sample.p99_us)] {
            cells.extend([whole(kv), whole(etcd)]);
        }
        for (kv, etcd) in [both(|sample| sample.nodes_us), both(|sample| sample.own_us)] {
            cells.extend([tenth(kv), tenth(etcd)]);
        }
        line(&mut text, &cells);
    }
    text
}

fn transaction_table(record: &Record) -> String {
    if record.transactions.is_empty() {
        return String::new();
    }
    let mut text = "### Transactions\n\nMeasured on an ordinary release build with a keyspace of eight shards. \
        Latencies are in microseconds. The runs column is the mean number of attempts per commit.\n\n| load | \
        clients | /s | p50 | p99 | runs |\n|---|--:|--:|--:|--:|--:|\n"
        .to_owned();
    for row in &record.transactions {
        let figures = [row.per_second, row.p50_us, row.p99_us].map(whole);
        let mut cells = vec![row.what.clone(), row.clients.to_string()];
        cells.extend(figures);
        cells.push(tenth(row.runs));
        line(&mut text, &cells);
    }
    text
}

fn expiry_table(record: &Record) -> String {
    let Some(found) = &record.expiring else { return String::new() };
    let mut text = format!(
        "### Key expiry\n\n{} keys of 128 B expired within a minute. The last were removed {} s later. A node's data \
        took {} MiB before expiry and {} MiB half a minute after removal. Put latency of 16 concurrent clients, in \
        microseconds:\n\n| | p50 | p99 |\n|---|--:|--:|\n",
        whole(found.keys as f64),
        tenth(found.gone_after_seconds),
        whole(found.loaded_mib),
        whole(found.left_mib)
    );
    let rows = [
        ("before", [found.before_p50_us, found.before_p99_us]),
        ("while keys expire", [found.during_p50_us, found.during_p99_us]),
    ];
    named(&mut text, rows, whole);
    text
}

fn splitting_table(record: &Record) -> String {
    let Some(found) = &record.splitting else { return String::new() };
    let mut text = format!(
        "### Shard splits\n\nA shard was split {} times while 16 clients wrote {} keys per second. Latency of the \
        slowest write during each split, in milliseconds:\n\n| | median | p99 |\n|---|--:|--:|\n",
        found.cuts,
        whole(found.writes_per_second)
    );
    let rows = [
        ("keys that move to the new shard", [found.moved_p50_ms, found.moved_p99_ms]),
        ("keys that stay", [found.stayed_p50_ms, found.stayed_p99_ms]),
        ("equally long period without a split", [found.calm_p50_ms, found.calm_p99_ms]),
    ];
    named(&mut text, rows, tenth);
    text
}

fn backups_table(record: &Record) -> String {
    let Some(found) = &record.backups else { return String::new() };
    let mut text = format!(
        "### Backups\n\n{} keys of 128 B in one shard: one client wrote {} keys per second in batches of 100, a \
        backup copied {} and a restore wrote {}. The change archive lagged by {} s at most. Put latency of 16 \
        concurrent clients, in milliseconds:\n\n| | median | p99 |\n|---|--:|--:|\n",
        whole(found.keys as f64),
        whole(found.loaded_per_second),
        whole(found.copied_per_second),
        whole(found.restored_per_second),
        tenth(found.behind_seconds)
    );
    let rows = [
        ("no backup", [found.alone_p50_ms, found.alone_p99_ms]),
        ("during back-to-back backups", [found.during_p50_ms, found.during_p99_ms]),
        ("while changes are archived", [found.archived_p50_ms, found.archived_p99_ms]),
    ];
    named(&mut text, rows, tenth);
    text
}

fn watched_table(record: &Record) -> String {
    let Some(found) = &record.watched else { return String::new() };
    let mut text = format!(
        "### Watches\n\nKeys were written while {} watches were open, {} of them stalled (never read). Latency in \
        milliseconds:\n\n\
         | | kv median | kv p99 | etcd median | etcd p99 |\n|---|--:|--:|--:|--:|\n",
        whole(found.watches as f64),
        whole(found.stalled as f64),
    );
    let mut row = |name: &str, figures: fn(&WatchedSystem) -> [f64; 2], show: fn(f64) -> String| {
        let etcd = found.etcd.as_ref().map_or([0.0; 2], figures);
        let cells = [figures(&found.kv), etcd].concat().into_iter().map(show);
        line(&mut text, &[name.to_owned()].into_iter().chain(cells).collect::<Vec<_>>());
    };
    row("put without watches", |found| [found.alone_p50_ms, found.alone_p99_ms], tenth);
    row("put with watches", |found| [found.watched_p50_ms, found.watched_p99_ms], tenth);
    row("from sending a put to event delivery", |found| [found.told_p50_ms, found.told_p99_ms], tenth);
    let each = |system: &WatchedSystem| (whole(system.writes_per_second), whole(system.node_mib));
    let (writes, memory) = each(&found.kv);
    let _ = write!(
        text,
        "\nWith the watches open, kv served {writes} puts per second and used {memory} MiB more memory per node"
    );
    if let Some(etcd) = &found.etcd {
        let (writes, memory) = each(etcd);
        let _ = write!(text, "; etcd served {writes} and used {memory} MiB more");
    }
    text + ".\n"
}

fn redis_table(record: &Record) -> String {
    let Some(found) = &record.redis else { return String::new() };
    let mut text = "### Redis\n\nKeys are 16 B and values 128 B, with one connection per client. kv runs as a \
        three-node cluster, and clients connect to the leader unless the row says otherwise."
        .to_owned();
    if !found.version.is_empty() {
        let _ = write!(
            text,
            " The Redis servers are {}, with `appendonly yes` and `appendfsync always`. With replicas, each SET or \
        pipeline ends with `WAIT 2 0`, which is not counted as an operation.",
            found.version
        );
    }
    if !found.kvrocks_version.is_empty() {
        let _ = write!(text, " {} syncs its writes, and has 64 workers that share the syncs.", found.kvrocks_version);
    }
    text += " Each HSET changes its value, and each ZADD its score.";
    text += " Latencies are in microseconds and cover a whole pipeline. The servers and client columns are CPU \
        microseconds per operation, for all servers together (excluding Redis's AOF rewrite processes) and for the \
        load generator. Figures are medians across rounds; failures are totals.\n\n\
        | load | served by | /s | p50 | p99 | servers | client | failed |\n|---|---|--:|--:|--:|--:|--:|--:|\n";
    for (load, served) in LOADS.iter().flat_map(|load| Served::ALL.map(|served| (load, served))) {
        let samples = found.samples(load.name, served);
        if samples.is_empty() {
            continue;
        }
        let of = |figure: fn(&Sample) -> f64| median(samples.iter().map(figure));
        let mut cells = vec![load.title.to_owned(), served.title().to_owned()];
        cells.extend(
            [of(|sample| sample.per_second), of(|sample| sample.p50_us), of(|sample| sample.p99_us)].map(whole),
        );
        cells.extend([of(|sample| sample.nodes_us), of(|sample| sample.own_us)].map(tenth));
        cells.push(samples.iter().map(|sample| sample.failed).sum::<u64>().to_string());
        line(&mut text, &cells);
    }
    text
}

fn limit_table(record: &Record) -> String {
    let mut text = "### Machine limits\n\n| limit | /s | p50 us | p99 us |\n|---|--:|--:|--:|\n".to_owned();
    for (name, title) in LIMITS {
        let Some(limits) = record.limits.get(name) else { continue };
        let of = |figure: fn(&Limit) -> f64| whole(median(limits.iter().map(figure)));
        line(&mut text, &[title, &of(|limit| limit.per_second), &of(|limit| limit.p50_us), &of(|limit| limit.p99_us)]);
    }
    text
}

/// A row for each, with its name in front.
fn named<const ROWS: usize>(text: &mut String, rows: [(&str, [f64; 2]); ROWS], show: fn(f64) -> String) {
    for (name, [median, p99]) in rows {
        line(text, &[name, &show(median), &show(p99)]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::Machine;
    use crate::record::{Versus, Watched};

    fn record() -> Record {
        let mut record = Record::default();
        let sample = |per_second| Sample { per_second, keys_per_second: per_second, ..Sample::default() };
        record.shapes.insert("put-256".to_owned(), Versus { kv: vec![sample(90_000.0)], etcd: vec![sample(10_000.0)] });
        record
    }

    #[test]
    fn what_people_wrote_stays_and_the_figures_are_replaced() {
        let page = format!("# Title\n\n{BEGIN}\nold\n{END}\n\n## Where the time goes\n\nwords\n");
        let page = replaced(&page, BEGIN, &figures(&record())).unwrap();
        assert!(page.starts_with("# Title\n") && page.ends_with("words\n"), "{page}");
        assert!(page.contains("| put, 256 clients | 90,000 | 10,000 | 9.0 x |") && !page.contains("old"), "{page}");
        assert_eq!(replaced(&page, BEGIN, &figures(&record())).unwrap(), page, "writing twice changes nothing");
        assert_eq!(replaced("no marks", BEGIN, ""), None);
    }

    #[test]
    fn the_published_pages_match_the_saved_results() {
        let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs");
        let record = Record::load(&docs.join("bench/latest.json")).unwrap();
        for (name, begin, figures) in blocks(&record) {
            let page = fs::read_to_string(docs.join(name)).unwrap();
            assert_eq!(replaced(&page, &begin, &figures).unwrap(), page, "run scripts/bench --render --publish docs");
        }
    }

    #[test]
    fn rounds_are_told_of_what_had_several() {
        let run = |part: &str| Run { machine: Machine::default(), parts: vec![part.to_owned()] };
        let mut record = Record { runs: vec![run("put-256"), run("idle")], ..record() };
        assert!(!runs(&record).contains("medians"), "of one round");
        let versus = record.shapes.get_mut("put-256").unwrap();
        versus.kv = vec![versus.kv[0].clone(); 3];
        let text = runs(&record);
        let lines: Vec<_> = text.lines().collect();
        assert!(lines[1].starts_with("- put-256") && lines[1].contains("medians of 3 rounds"), "{text}");
        assert!(lines[0].starts_with("- idle") && !lines[0].contains("medians"), "{text}");
    }

    #[test]
    fn watches_are_shown_beside_those_of_etcd_if_it_was_there() {
        let system = |told_p99_ms| WatchedSystem {
            writes_per_second: 5_000.0,
            alone_p50_ms: 1.0,
            alone_p99_ms: 2.0,
            watched_p50_ms: 3.0,
            watched_p99_ms: 4.0,
            told: 100,
            told_p50_ms: 5.0,
            told_p99_ms,
            node_mib: 70.0,
        };
        let mut record = record();
        record.watched = Some(Watched { watches: 10_000, stalled: 1_000, kv: system(6.0), etcd: None });
        let alone = watched_table(&record);
        assert!(alone.contains("event delivery | 5.0 | 6.0 |  |  |"), "{alone}");
        assert!(
            alone.ends_with(
                "With the watches open, kv served 5,000 puts per second and used 70 MiB more memory per node.\n"
            ),
            "{alone}"
        );
        record.watched = Some(Watched { watches: 10_000, stalled: 1_000, kv: system(6.0), etcd: Some(system(60.0)) });
        let both = watched_table(&record);
        assert!(both.contains("event delivery | 5.0 | 6.0 | 5.0 | 60.0 |"), "{both}");
    }

    #[test]
    fn redis_has_a_row_for_each_system_that_served_a_load() {
        let mut record = record();
        assert!(!figures(&record).contains("### Redis"));
        let sample =
            Sample { per_second: 9_000.0, p50_us: 1.0, p99_us: 2.0, nodes_us: 3.0, own_us: 4.0, ..Sample::default() };
        let served = [(Served::Resp, vec![sample])].into();
        record.redis.get_or_insert_default().loads.insert("set-1".to_owned(), served);
        let text = figures(&record);
        assert!(text.contains("--:|\n| SET, 1 client | kv | 9,000 | 1 | 2 | 3.0 | 4.0 | 0 |\n\n"), "{text}");
        assert!(text.contains("### Redis") && !text.contains("appendfsync"), "{text}");
    }

    #[test]
    fn the_plot_has_a_bar_for_each_system_of_each_shape() {
        let svg = plot::svg(&record());
        assert_eq!(svg.matches("class=\"kv\"").count(), 2, "one of the load, one of the legend: {svg}");
        assert_eq!(svg.matches("class=\"etcd\"").count(), 2);
        assert!(svg.contains("9.0 x"), "{svg}");
    }
}
