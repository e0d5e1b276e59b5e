//! Generates the README's figures of the etcd API from the figures of the saved tables.
//!
//! Not here: measuring and formatting those tables (`etcd_api`).

use crate::markdown::{header, line, number, spread};
use crate::record::Record;

/// Each row's benchmark, its title there, and its title in the README, in which `SIZE` stands for the size of the run.
const ROWS: [(&str, &str, &str); 4] = [
    (
        "etcd-requests",
        "updates per second",
        "Kubernetes-style updates of 2 KiB per second, SIZE clients and three watches",
    ),
    ("etcd-requests", "gets per second", "Linearizable gets of 2 KiB per second, SIZE clients"),
    ("etcd-list", "idle store: time, s", "Seconds to list SIZE objects of 4 KiB in pages"),
    ("etcd-events", "own prefix: p99, ms", "From put to event with SIZE watches, p99 in ms"),
];

/// A row of a saved table.
struct Row {
    size: String,
    subject: String,
    baseline: String,
}

fn row(record: &Record, benchmark: &str, title: &str) -> Option<Row> {
    let table = record.tables.get(benchmark)?;
    let [subject, baseline] = table.figures.get(title)?.each_ref().map(|rounds| spread(rounds, number));
    (!subject.is_empty()).then(|| Row { size: number(table.size), subject, baseline })
}

pub(crate) fn headline(record: &Record) -> Option<String> {
    let [subject, baseline] = &record.tables.get("etcd-requests")?.systems;
    let mut text = header(1, &["", subject, baseline]);
    for (benchmark, measure, title) in ROWS {
        let Row { size, subject, baseline } = row(record, benchmark, measure)?;
        line(&mut text, &[title.replace("SIZE", &size), subject, baseline]);
    }
    text.push('\n');
    text.extend([large_store(record), many_stores(record)].into_iter().flatten());
    let quoted = ROWS.into_iter().map(|(benchmark, ..)| benchmark).chain(["etcd-large", "etcd-stores"]);
    let mut builds: Vec<String> = quoted.filter_map(|name| Some(record.run(name)?.machine.to_string())).collect();
    builds.sort_unstable();
    builds.dedup();
    Some(format!("{text}These figures come from a {}.", builds.join(" and a ")))
}

fn large_store(record: &Record) -> Option<String> {
    let Row { size, subject: mib, .. } = row(record, "etcd-large", "peak memory of a node, MiB")?;
    let count = row(record, "etcd-large", "counting all objects, s");
    let count = count.map_or_else(|| "did not complete".to_owned(), |count| format!("took {} seconds", count.subject));
    let verification = row(record, "etcd-large", "verifying all objects by key ranges, s");
    let failure = if verification.is_none() { " Its contents are not verified." } else { "" };
    Some(format!(
        "A store of {size} GiB needed {mib} MiB of memory per node. Counting all its keys, as the first page of a list \
        does, {count}.{failure}\n"
    ))
}

fn many_stores(record: &Record) -> Option<String> {
    let mib = row(record, "etcd-stores", "saturated: peak memory of a node, MiB")?.subject;
    let Row { size, subject, baseline } = row(record, "etcd-stores", "saturated: quiet store's p99, ms")?;
    Some(format!(
        "{size} stores needed {mib} MiB. With a tenth of them saturated, the p99 of a quiet store went from {baseline} \
        to {subject} ms.\n"
    ))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn the_saved_tables_have_every_row_that_the_readme_quotes() {
        let record = Record::load(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/bench/latest.json")).unwrap();
        let text = headline(&record).unwrap();
        for part in ["|  | kv | etcd 3.", "list 150,000 objects", "A store of 12 GiB", "100 stores needed"] {
            assert!(text.contains(part), "{text}");
        }
    }
}
