//! Writes the generated blocks of the README and the manual from the saved benchmark results.
//!
//! Invariants: only the text between a block's two markers is replaced.
//!
//! Not here: the blocks' contents (summary and the modules of tables), drawing the chart (plot).

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result};

use crate::markdown::{header, line};
use crate::measurements::{capacity, large_data_report, large_report, overload_report};
use crate::pages::goals::goals;
use crate::pages::{connection_tables, etcd_summary, load_tables, plot, scale_tables, sizing, summary};
use crate::record::Record;

const END: &str = "<!-- end of figures -->";
const ETCD_API: &str = "etcd-performance.md";
const PERFORMANCE: &str = "performance.md";

/// Updates the pages and the charts in `docs`, and the README beside it.
pub(crate) fn publish(record: &Record, docs: &Path) -> Result<()> {
    for (page, name, figures) in blocks(record) {
        let page = docs.join(page);
        let text = fs::read_to_string(&page).with_context(|| format!("reading {}", page.display()))?;
        let text = replaced(&text, name, &figures)
            .with_context(|| format!("{} lacks the markers of the block {name:?}", page.display()))?;
        fs::write(page, text)?;
    }
    if let Some(results) = &record.overload {
        fs::write(docs.join("images/overload.svg"), overload_report::svg(results))?;
    }
    Ok(fs::write(docs.join("images/performance.svg"), plot::svg(record))?)
}

/// Returns the page, name and text of every generated block.
fn blocks(record: &Record) -> Vec<(&'static str, &'static str, String)> {
    let block = |page: &'static str, name: &'static str, benchmarks: &[&str], table: Option<String>| {
        let caption = summary::caption(record, benchmarks, page == PERFORMANCE);
        let text = table.map_or_else(|| "Not measured.".to_owned(), |table| format!("{}\n\n{caption}", table.trim()));
        (page, name, text)
    };
    let benchmark = |page, name: &'static str, table: Option<String>| {
        block(
            page,
            name,
            &[name],
            record.run(name).and(table.or_else(|| record.tables.get(name).map(|saved| saved.text.clone()))),
        )
    };
    let background = ["splits", "backups", "expiry", "watches"];
    vec![
        block("../README.md", "headline", &[], summary::headline(record)),
        block("../README.md", "etcd API", &[], etcd_summary::headline(record)),
        block("../README.md", "largest size", &[], large_report::largest_size(record)),
        block(PERFORMANCE, "build", &[], Some(summary::build(record))),
        benchmark(PERFORMANCE, "etcd", Some(load_tables::etcd(record))),
        benchmark(PERFORMANCE, "shards", record.shards.as_ref().map(scale_tables::scaling)),
        benchmark(PERFORMANCE, "nodes", record.nodes.as_ref().map(scale_tables::scaling)),
        benchmark(PERFORMANCE, "security", record.security.as_deref().map(scale_tables::security)),
        benchmark(PERFORMANCE, "redis", record.redis.as_ref().map(load_tables::redis)),
        benchmark(PERFORMANCE, "transactions", Some(load_tables::transactions(record))),
        block(PERFORMANCE, "background", &background, Some(load_tables::background(record))),
        block(PERFORMANCE, "goals", &["failover", "light", "idle", "memory", "large"], Some(goal_table(record))),
        benchmark("sizing.md", "large", record.large.as_ref().map(large_report::section)),
        benchmark("sizing.md", "on-disk", record.on_disk.as_ref().map(scale_tables::on_disk)),
        block("sizing.md", "throughput model", &[], sizing::throughput(record)),
        block("sizing.md", "storage model", &[], sizing::storage(record)),
        benchmark("connections.md", "connections", record.connections.as_deref().map(connection_tables::idle)),
        benchmark("connections.md", "reconnects", record.reconnects.as_deref().map(connection_tables::storms)),
        block("connections.md", "memory model", &[], record.connections.as_deref().map(connection_tables::model)),
        benchmark("profiling.md", "limits", Some(load_tables::limits(record))),
        benchmark("capacity.md", "capacity", record.capacity.as_deref().map(capacity::table)),
        benchmark("overload.md", "overload", record.overload.as_ref().map(overload_report::section)),
        benchmark("large-data.md", "large-data", record.large_data.as_deref().map(large_data_report::tables)),
        benchmark(ETCD_API, "etcd-requests", None),
        benchmark(ETCD_API, "etcd-list", None),
        benchmark(ETCD_API, "etcd-events", None),
        benchmark(ETCD_API, "etcd-large", None),
        benchmark(ETCD_API, "etcd-hour", None),
        benchmark(ETCD_API, "etcd-stores", None),
        benchmark("memory-node.md", "dev", None),
        benchmark("compression.md", "compression", None),
    ]
}

/// Returns the page with new figures in the block `name`, or `None` if a marker is missing.
fn replaced(text: &str, name: &str, figures: &str) -> Option<String> {
    let begin = format!("<!-- {name}: written by scripts/bench -->");
    let (before, rest) = text.split_once(&begin)?;
    let (_, after) = rest.split_once(END)?;
    Some(format!("{before}{begin}\n{}\n{END}{after}", figures.trim()))
}

fn goal_table(record: &Record) -> String {
    let goals = goals(record);
    let [met, unmeasured, missed] =
        [Some(true), None, Some(false)].map(|result| goals.iter().filter(|goal| goal.met == result).count());
    let mut text = format!("Of {} goals: {met} met, {unmeasured} not measured, **{missed} missed**.\n\n", goals.len());
    text += &header(4, &["measure", "goal", "measured", "result"]);
    for goal in goals {
        let result = match goal.met {
            Some(true) => "met",
            Some(false) => "**missed**",
            None => "",
        };
        line(&mut text, &[goal.what, goal.goal, &goal.measured, result]);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::{Sample, Versus};

    fn record() -> Record {
        let mut record = Record::default();
        let sample = |per_second| Sample { per_second, keys_per_second: per_second, ..Sample::default() };
        record.shapes.insert("put-256".to_owned(), Versus { kv: vec![sample(90_000.0)], etcd: vec![sample(10_000.0)] });
        record
    }

    #[test]
    fn only_the_generated_block_of_a_page_is_replaced() {
        let page = format!(
            "# Title\n\n<!-- etcd: written by scripts/bench -->\nold\n{END}\n\n## Where the time goes\n\nwords\n"
        );
        let page = replaced(&page, "etcd", &load_tables::etcd(&record())).unwrap();
        assert!(page.starts_with("# Title\n") && page.ends_with("words\n"), "{page}");
        assert!(page.contains("| put, 256 clients | 90,000 | 10,000 | 9.0 x |") && !page.contains("old"), "{page}");
        assert_eq!(
            replaced(&page, "etcd", &load_tables::etcd(&record())).unwrap(),
            page,
            "writing twice changes nothing"
        );
        assert_eq!(replaced("no marks", "etcd", ""), None);
    }

    #[test]
    fn the_published_pages_match_the_saved_results() {
        let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs");
        let record = Record::load(&docs.join("bench/latest.json")).unwrap();
        for (name, block, figures) in blocks(&record) {
            let page = fs::read_to_string(docs.join(name)).unwrap();
            assert_eq!(replaced(&page, block, &figures).unwrap(), page, "run scripts/bench --render --publish docs");
        }
    }

    #[test]
    fn the_goals_are_counted_above_their_table() {
        let text = goal_table(&record());
        let total = goals(&record()).len();
        let tally = format!("Of {total} goals: 1 met, {} not measured, **0 missed**.\n", total - 1);
        assert!(text.starts_with(&tally), "{text}");
        assert!(text.contains("| at least 8 x etcd | 9.00 x (90,000 / 10,000) | met |"), "{text}");
    }

    #[test]
    fn the_plot_has_a_bar_for_each_system_of_each_shape() {
        let svg = plot::svg(&record());
        assert_eq!(svg.matches("class=\"kv\"").count(), 2, "one of the load, one of the legend: {svg}");
        assert_eq!(svg.matches("class=\"etcd\"").count(), 2);
        assert!(svg.contains("9.0 x"), "{svg}");
    }
}
