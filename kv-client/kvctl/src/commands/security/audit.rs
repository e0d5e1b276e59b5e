//! `audit`: who did what, and whether that record is as it was written.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use clap::Subcommand;
use kv_client::latest::access::{NodeAudit, QueryAuditRequest, VerifyAuditRequest};
use kv_view::access::AuditView;
use kv_view::human;
use serde_json::{Value, json};

use crate::context::Context;
use crate::io::exit::{Exit, Explain as _, Failure};
use crate::io::output::{Grid, Text, Tone, toned};
use crate::io::values::show;

/// `audit`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum AuditCommand {
    /// Show who did what: logins, refusals, changes of the cluster, and keys of keyspaces that record it
    Query {
        /// Only lines with this text: a user, an address, a call
        #[arg(default_value = "", hide_default_value = true)]
        text: String,
        /// Only what happened since so long ago
        #[arg(long, value_name = "DURATION", value_parser = kv_proto::duration::parse)]
        since: Option<Duration>,
        /// Only what touched this key, in --key-encoding
        #[arg(long, value_name = "KEY")]
        key: Option<String>,
        /// The latest so many
        #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=10_000))]
        limit: u32,
    },
    /// Whether anything was changed in what the nodes recorded (exit code 0 or 5)
    Verify,
}

impl Context {
    /// `audit ...`.
    pub(crate) async fn audit(&self, command: &AuditCommand) -> Result<Exit, Failure> {
        match command {
            AuditCommand::Query { text, since, key, limit } => {
                let ago = since.map_or(0, |since| since_ms(SystemTime::now(), since));
                let key = key.as_ref().map(|key| self.key(key)).transpose()?.unwrap_or_default();
                let request =
                    QueryAuditRequest { since_ms: ago, text: text.clone(), key, limit: *limit, ..Default::default() };
                let found =
                    self.admin().query_audit(request).await.map_err(|error| error.read("read the audit log"))?;
                self.note_unreached(&found.unreached_node_ids);
                let lines: Vec<Value> = found
                    .lines
                    .iter()
                    .map(|line| serde_json::from_str(line).unwrap_or_else(|_| json!({ "changed": line })))
                    .collect();
                self.output.show(json!({ "events": lines }), |look| table(&lines).render(look))?;
                Ok(Exit::Ok)
            }
            AuditCommand::Verify => {
                let found = self.admin().verify_audit(VerifyAuditRequest::default()).await;
                let found = found.map_err(|error| error.read("verify the audit log"))?;
                self.note_unreached(&found.unreached_node_ids);
                let is_whole = found.nodes.iter().all(|node| node.wrong.is_empty());
                let json =
                    json!({ "intact": is_whole, "nodes": found.nodes.iter().map(AuditView::of).collect::<Vec<_>>() });
                self.output.show(json, |look| verdict(&found.nodes).render(look))?;
                Ok(if is_whole && found.unreached_node_ids.is_empty() { Exit::Ok } else { Exit::Problems })
            }
        }
    }
}

fn since_ms(now: SystemTime, since: Duration) -> u64 {
    let now = now.duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(now.saturating_sub(since).as_millis()).unwrap_or(u64::MAX)
}

fn verdict(nodes: &[NodeAudit]) -> Grid {
    let mut grid = Grid::new(&[">NODE", ">LINES", "VERDICT"]);
    for node in nodes {
        let verdict =
            if node.wrong.is_empty() { toned("as written", Tone::Good) } else { toned(&node.wrong, Tone::Bad) };
        grid.row(vec![Text::from(node.node_id), node.lines.into(), verdict]);
    }
    grid
}

fn table(lines: &[Value]) -> Grid {
    let mut grid = Grid::new(&["TIME", "WHO", "DID", "OUTCOME", "ABOUT", "FROM?", ">NODE"]);
    for line in lines {
        let text = |name: &str| match line.get(name).and_then(Value::as_str) {
            Some(text) if !text.is_empty() => text.to_owned(),
            Some(_) | None => human::NOTHING.to_owned(),
        };
        let time = line.get("time_ms").and_then(Value::as_u64).unwrap_or_default();
        let time = humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(time));
        let outcome = text("outcome");
        let tone = if outcome == "ok" { Tone::Good } else { Tone::Warn };
        let about = match line.get("keyspace").and_then(Value::as_str) {
            Some(keyspace) => format!("{} {}", keyspace, text("on")),
            None => text("on"),
        };
        let node = line.get("node").and_then(Value::as_u64).unwrap_or_default();
        grid.row(vec![
            Text::from(time),
            // A failed login or a token's subject can put any text here.
            show(text("who").as_bytes()).into(),
            text("does").into(),
            toned(outcome, tone),
            about.into(),
            text("from").into(),
            node.into(),
        ]);
    }
    grid
}
