//! `kvctl slow`, `kvctl explain` and `--trace`: list slow requests and show where their time went.
//!
//! Not here: recording requests (kv-node's `activity`); hot keys (`shard_top`).

use std::io::Write as _;

use kv_client::Trace;
use kv_proto::pb::admin::v1::{ExplainRequest, ListRequestsRequest};
use kv_proto::timestamp;
use kv_view::activity::{ExplanationView, RequestView, StageView};
use kv_view::human;
use serde_json::json;

use crate::context::Context;
use crate::io::exit::{Exit, Explain as _, Failure};
use crate::io::layout::wrap;
use crate::io::output::{Grid, Text, toned};
use crate::io::style::{Style, Tone};

/// Arguments of `slow`.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct SlowArgs {
    /// Maximum number of requests to show
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=1000))]
    limit: u32,
    /// List the most recent requests instead, regardless of duration
    #[arg(long)]
    recent: bool,
}

/// Arguments of `explain`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct ExplainArgs {
    /// A request ID from `kvctl slow`, --trace or the X-Request-Id header, or a trace ID
    id: String,
}

impl Context {
    /// Runs `work`, inside a trace if `--trace` is set.
    pub(crate) async fn traced<T>(&self, work: impl Future<Output = T>) -> T {
        if !self.global.trace {
            return work.await;
        }
        let parent = std::env::var("TRACEPARENT").ok().and_then(|header| Trace::from_traceparent(&header));
        let trace = parent.unwrap_or_else(|| Trace::new().sampled());
        // Print the ID even with JSON output, and print it first because the command may never end.
        drop(writeln!(std::io::stderr(), "request id: {}", trace.id()));
        trace.scope(work).await
    }

    /// Runs `slow`.
    pub(crate) async fn slow(&self, &SlowArgs { limit, recent }: &SlowArgs) -> Result<Exit, Failure> {
        let listed = self.admin().list_requests(ListRequestsRequest { limit, recent, ..Default::default() }).await;
        let listed = listed.map_err(|error| error.read("list requests"))?;
        let requests: Vec<_> = listed.requests.iter().map(RequestView::of).collect();
        let json = json!({ "requests": requests, "unreached_nodes": listed.unreached_node_ids });
        let threshold = if requests.is_empty() && !recent { self.slow_request().await } else { None };
        self.output.show(json, |style| match (requests.is_empty(), recent) {
            (true, true) => "no recent requests".to_owned(),
            (true, false) => format!(
                "no request in the last hour reached the slow_request threshold{}\nkvctl slow --recent lists \
                 the most recent requests",
                threshold.as_ref().map(|value| format!(" ({value})")).unwrap_or_default()
            ),
            (false, _) => table(&requests).render(style),
        })?;
        self.note_missing(&listed.unreached_node_ids);
        Ok(Exit::Ok)
    }

    async fn slow_request(&self) -> Option<String> {
        let (_, settings) = self.settings_of_node().await.ok()?;
        settings.into_iter().find(|setting| setting.name == "slow_request").map(|setting| setting.value)
    }

    /// Runs `explain`.
    pub(crate) async fn explain(&self, args: &ExplainArgs) -> Result<Exit, Failure> {
        let view = self.admin().explain(ExplainRequest { id: args.id.clone() }).await;
        let view = ExplanationView::of(&view.map_err(|error| error.read("explain"))?);
        self.output.show(json!(view), |style| explanation(&view, style))?;
        self.note_missing(&view.unreached_nodes);
        Ok(if view.requests.is_empty() { Exit::No } else { Exit::Ok })
    }
}

fn outcome(request: &RequestView) -> Text {
    toned(&request.outcome, if request.outcome == "ok" { Tone::Plain } else { Tone::Warn })
}

fn table(requests: &[RequestView]) -> Grid {
    let mut grid = Grid::new(&["ID", ">TOOK", "CALL", "KEYSPACE?", ">SHARD", ">NODE?", ">AGO", "OUTCOME=ok"]);
    for request in requests {
        grid.row(vec![
            Text::from(&request.id),
            human::micros(request.took_us).into(),
            Text::from(&request.call),
            if request.shard == 0 { human::NOTHING.into() } else { Text::from(&request.keyspace) },
            if request.shard == 0 { human::NOTHING.into() } else { request.shard.into() },
            request.node.into(),
            human::age(timestamp::now_ms(), request.began_us / 1000).into(),
            outcome(request),
        ]);
    }
    grid
}

fn explanation(view: &ExplanationView, style: Style) -> String {
    let mut text = wrap(&view.summary, style.width, 0).join("\n");
    for cause in &view.causes {
        text += &format!("\n- {}", style.paint(&wrap(&cause.what, style.width, 2).join("\n  "), Tone::Warn));
    }
    let Some(first) = view.requests.first() else { return text };
    let mut grid = Grid::new(&[">AFTER", ">NODE", "CALL", ">TOOK", "OUTCOME", "STAGES="]);
    for request in &view.requests {
        let stage = |stage: &StageView| format!("{} {}", stage.name, human::micros(stage.took_us));
        grid.row(vec![
            human::micros(request.began_us.saturating_sub(first.began_us)).into(),
            request.node.into(),
            Text::from(&request.call),
            human::micros(request.took_us).into(),
            outcome(request),
            request.stages.iter().map(stage).collect::<Vec<_>>().join(", ").into(),
        ]);
    }
    format!("{text}\n\n{}", grid.render(style))
}
