//! `kvctl audit`: queries the nodes' audit logs and checks them for tampering.

use std::time::{Duration, UNIX_EPOCH};

use clap::Subcommand;
use kv_client::latest::access::{AuditGap, QueryAuditRequest, VerifyAuditRequest, VerifyAuditResponse};
use kv_proto::datetime;
use kv_proto::timestamp;
use kv_view::access::AuditView;
use kv_view::audit::{AuditGapView, describe_gap, is_intact, verdict};
use kv_view::human;
use serde_json::{Value, json};

use crate::context::Context;
use crate::io::duration;
use crate::io::exit::{Exit, Explain as _, Failure};
use crate::io::lifetime::millis;
use crate::io::output::{Grid, Text, toned};
use crate::io::style::Tone;
use crate::io::values::show;

/// Subcommands of `audit`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum AuditCommand {
    /// Show audit events: logins, denied requests, cluster changes, and key accesses in audited keyspaces
    Query {
        /// Only events that contain this text, such as a user, address or RPC name
        #[arg(default_value = "", hide_default_value = true)]
        text: String,
        /// Match TEXT only as a whole word, so that u1 does not find u10
        #[arg(long)]
        word: bool,
        /// Only events newer than this
        #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
        since: Option<Duration>,
        /// Only this keyspace's events: its key accesses, denied requests, creation, changes and deletion
        #[arg(long, value_name = "KEYSPACE", value_parser = clap::builder::NonEmptyStringValueParser::new())]
        only: Option<String>,
        /// Only events for this key, in --key-encoding
        #[arg(long, value_name = "KEY")]
        key: Option<String>,
        /// Maximum number of events; the most recent are shown
        #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=10_000))]
        limit: u32,
    },
    /// Check the audit logs for tampering and for missing nodes (exit code 0 or 5)
    Verify {
        /// Accept that events of these removed or lost nodes are missing
        #[arg(long, value_name = "NODE", value_delimiter = ',')]
        accept_missing: Vec<u64>,
    },
}

impl Context {
    /// Runs `audit`.
    pub(crate) async fn audit(&self, command: &AuditCommand) -> Result<Exit, Failure> {
        match command {
            AuditCommand::Query { text, word, since, only, key, limit } => {
                let ago = since.map_or(0, |since| timestamp::now_ms().saturating_sub(millis(since)));
                let key = key.as_ref().map(|key| self.key(key)).transpose()?.unwrap_or_default();
                let text = if *word && !text.is_empty() { format!("\"{text}\"") } else { text.clone() };
                let keyspace = only.clone().unwrap_or_default();
                let request =
                    QueryAuditRequest { since_ms: ago, text, keyspace, key, limit: *limit, ..Default::default() };
                let found =
                    self.admin().query_audit(request).await.map_err(|error| error.read("read the audit log"))?;
                self.note_missing(&found.unreached_node_ids);
                let gaps = self.note_gaps(&found.gaps);
                let lines: Vec<Value> = found
                    .lines
                    .iter()
                    .map(|line| serde_json::from_str(line).unwrap_or_else(|_| json!({ "changed": line })))
                    .collect();
                let json = json!({ "events": lines, "unreached_nodes": found.unreached_node_ids, "gaps": gaps });
                self.output.show(json, |style| table(&lines).render(style))?;
                Ok(Exit::Ok)
            }
            AuditCommand::Verify { accept_missing } => self.verify_audit(accept_missing).await,
        }
    }

    async fn verify_audit(&self, accept_missing: &[u64]) -> Result<Exit, Failure> {
        let found = self.admin().verify_audit(VerifyAuditRequest::default()).await;
        let found = found.map_err(|error| error.read("verify the audit log"))?;
        self.note_missing(&found.unreached_node_ids);
        let json = json!({
            "intact": is_intact(&found),
            "nodes": found.nodes.iter().map(AuditView::of).collect::<Vec<_>>(),
            "unreached_nodes": found.unreached_node_ids,
            "gaps": self.note_gaps(&found.gaps),
        });
        self.output.show(json, |style| verdicts(&found).render(style))?;
        if found.gaps.iter().any(|gap| !accept_missing.contains(&gap.node_id)) {
            let nodes: Vec<String> = found.gaps.iter().map(|gap| gap.node_id.to_string()).collect();
            let command = format!("kvctl audit verify --accept-missing {}", nodes.join(","));
            self.output.note(&format!("if these events are saved elsewhere or permanently lost, run `{command}`"));
            return Ok(Exit::Problems);
        }
        Ok(if is_intact(&VerifyAuditResponse { gaps: Vec::new(), ..found }) { Exit::Ok } else { Exit::Problems })
    }

    /// Notes the gaps on standard error, and returns their JSON form.
    fn note_gaps(&self, gaps: &[AuditGap]) -> Vec<AuditGapView> {
        for gap in gaps {
            self.output.alert(&format!("the result is incomplete: {}", describe_gap(gap)));
        }
        gaps.iter().map(AuditGapView::of).collect()
    }
}

fn verdicts(found: &VerifyAuditResponse) -> Grid {
    let mut grid = Grid::new(&[">NODE", ">LINES", "VERDICT"]);
    for node in &found.nodes {
        let (text, is_good) = verdict(node, &found.gaps);
        let tone = if is_good { Tone::Good } else { Tone::Bad };
        grid.row(vec![Text::from(node.node_id), node.lines.into(), toned(text, tone)]);
    }
    let unreached = found.unreached_node_ids.iter().map(|node| (*node, "not verified: no response"));
    let gone = found.gaps.iter().filter(|gap| gap.since_ms == 0).map(|gap| (gap.node_id, "missing: removed or lost"));
    for (node, text) in unreached.chain(gone) {
        grid.row(vec![Text::from(node), human::NOTHING.to_owned().into(), toned(text, Tone::Bad)]);
    }
    grid
}

fn table(lines: &[Value]) -> Grid {
    let mut grid = Grid::new(&["TIME", "CALLER", "ACTION", "OUTCOME", "TARGET", "FROM?", ">NODE"]);
    for line in lines {
        let text = |name: &str| match line.get(name).and_then(Value::as_str) {
            Some(text) if !text.is_empty() => text.to_owned(),
            Some(_) | None => human::NOTHING.to_owned(),
        };
        let time = line.get("time_ms").and_then(Value::as_u64).unwrap_or_default();
        let time = datetime::format_seconds(UNIX_EPOCH + Duration::from_millis(time));
        let mut outcome = text("outcome");
        let tone = if outcome == "ok" { Tone::Good } else { Tone::Warn };
        if let Some(again) = line.get("again").and_then(Value::as_u64) {
            outcome += &format!(" ({})", human::count(again as usize, "more time"));
        }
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
