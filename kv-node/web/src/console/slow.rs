//! The console's Slow requests page: the slowest requests with their explanations, hot keys, and a heat map.

use kv_proto::pb::admin::v1::{
    ExplainRequest, GetActivityRequest, ListLoadsRequest, ListRequestsRequest, RequestRecord, ShardLoad,
};
use kv_view::activity::ActivityView;
use kv_view::human;
use kv_view::text::show;
use maud::html;

use super::PageResult;
use super::chart;
use super::context::PageContext;
use super::parts::{Tone, ago, card, empty, key_labels, keyspace_choice, known, node_link, refusal, shard_link, state};
use super::table::Table;

const ROWS: u32 = 8;
const HOT_KEYS_SHOWN: usize = 3;
const HOT_KEY_CHARS_SHOWN: usize = 32;
/// The fewest requests for which a heat map is shown. Nodes sample 1 in 64, and fewer than ten samples are noise.
const HEAT_REQUESTS_MIN: u64 = 640;

pub(super) async fn page(context: &PageContext) -> PageResult {
    context.summary()?;
    let id = context.text("id").trim();
    let content = if id.is_empty() { lists(context).await } else { explanation(id, context).await };
    Ok(html! {
        form.bar role="search" {
            input type="search" name="id" value=(id) aria-label="Request id" placeholder="A request id: from X-Request-Id, kvctl --trace or a trace";
            button.primary { "Explain" }
        }
        (content.unwrap_or_else(|problem| refusal(&problem)))
    })
}

fn columns(table: Table<'_, RequestRecord>) -> Table<'_, RequestRecord> {
    table
        .text("Call", |one| one.call.clone())
        .text(
            "Outcome",
            |one| if one.failure.is_empty() { state(Tone::Good, "ok") } else { state(Tone::Bad, &one.failure) },
        )
        .text("Keyspace", |one| one.keyspace.clone())
        .right("Shard", |one| known((one.shard_id != 0).then(|| shard_link(one.shard_id))))
        .right("Node", |one| node_link(one.node_id))
        .right("Duration", |one| human::micros(one.took_us))
}

async fn lists(context: &PageContext) -> PageResult {
    let (slowest, loads, activity) = tokio::try_join!(
        context.call.ask(ListRequestsRequest { limit: 5 * ROWS, ..Default::default() }),
        context.call.ask(ListLoadsRequest { limit: ROWS, ..Default::default() }),
        context.call.ask(GetActivityRequest { keyspace: context.keyspace().to_owned(), ..Default::default() }),
    )?;
    let slowest = Table::new("requests", slowest.requests)
        .rows_max(ROWS as usize)
        .text("Request", |one| html! { a href={ "?id=" (one.id) } { code { (one.id) } } });
    let slowest = columns(slowest).right("When", |one| ago(one.began_us / 1000));
    let activity = ActivityView::of(&activity);
    let heat = if activity.heat.iter().flat_map(|row| &row.requests).sum::<u64>() < HEAT_REQUESTS_MIN {
        empty("This keyspace had too few requests in the last ten minutes for a heat map.")
    } else {
        chart::heat(&activity)
    };
    Ok(html! {
        (card("Slowest of the last hour", html! {}, slowest.render(context, "No request exceeded the slow_request threshold.")))
        (card("Busy shards and hot keys", html! {}, busiest(loads.shards).render(context, "No recent reads or writes.")))
        (card("Heat map", html! { form { (keyspace_choice(context)) } }, heat))
    })
}

fn busiest(shards: Vec<ShardLoad>) -> Table<'static, ShardLoad> {
    let keys = |shard: &ShardLoad| {
        let names: Vec<_> = shard.keys.iter().take(HOT_KEYS_SHOWN).map(|key| show(&key.key)).collect();
        html! {
            @for (key, label) in shard.keys.iter().zip(key_labels(&names, HOT_KEY_CHARS_SHOWN)) { span.pair { code { (label) } " " b { (human::percent(key.share)) } } " " }
            @if !shard.advice.is_empty() { p { (state(Tone::Warn, &shard.advice)) } }
        }
    };
    Table::new("loads", shards)
        .text("Shard", |shard| shard_link(shard.shard_id))
        .text("Keyspace", |shard| shard.keyspace.clone())
        .prose("Hot keys", keys)
        .right("Reads/s", |shard| human::rate(shard.load.unwrap_or_default().reads))
        .right("Writes/s", |shard| human::rate(shard.load.unwrap_or_default().writes))
        .right("Cores", |shard| format!("{:.2}", shard.load.unwrap_or_default().cores))
}

async fn explanation(id: &str, context: &PageContext) -> PageResult {
    let response = context.call.ask(ExplainRequest { id: id.to_owned() }).await?;
    let said = html! { div.padded {
        p { (response.summary) }
        @for cause in &response.causes { p { (state(Tone::Warn, &cause.what)) } }
        @if !response.unreached_node_ids.is_empty() { p.dim { "Incomplete: " (human::nodes(&response.unreached_node_ids)) " did not respond." } }
    } };
    let first = response.requests.first().map_or(0, |one| one.began_us);
    let attempts = Table::new("attempts", response.requests)
        .text("After", |one| human::micros(one.began_us.saturating_sub(first)));
    let attempts = columns(attempts).prose("Stages", |one| {
        html! {
            @for stage in &one.stages { span.pair { (stage.name) " " b { (human::micros(stage.took_us)) } } " " }
        }
    });
    Ok(
        html! { (card("Explanation", html! {}, said)) (card("Attempts", html! {}, attempts.render(context, "No attempts were recorded."))) },
    )
}
