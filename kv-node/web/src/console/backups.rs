//! The console's Backups page: backup schedules, their status, the restorable times, and restore commands.

use kv_proto::levels::RESTORABLE_RANGES;
use kv_proto::pb::access::v1::Verb;
use kv_proto::pb::admin::v1::RestorableRange;
use kv_view::doctor::Facts;
use kv_view::encryption::EncryptionView;
use kv_view::human;
use kv_view::restore_needs::{INTRODUCTION, RestoreNeeds};
use kv_view::schedules::{ScheduleView, is_archive_behind, is_overdue, quoted, retention_command, unarchived_warning};
use maud::{Html, html};

use super::PageResult;
use super::context::PageContext;
use super::form::{Form, button, chosen};
use super::parts::{Tone, ago, card, command, known, seconds, state};
use super::table::Table;
use crate::url;

const DAY: u64 = 86_400;

fn status(schedule: &ScheduleView, is_behind: bool) -> Html {
    let mut warnings = Vec::from_iter(unarchived_warning(&schedule.unarchived));
    warnings.extend((!schedule.warning.is_empty()).then(|| schedule.warning.clone()));
    match [&schedule.failure, &schedule.archive_failure].into_iter().find(|why| !why.is_empty()) {
        Some(why) => html! { (state(Tone::Bad, "failing")) p { (why) } },
        None if !warnings.is_empty() => html! { (state(Tone::Warn, "incomplete")) p { (warnings.join("; ")) } },
        None if is_behind => state(Tone::Warn, "behind"),
        None if schedule.last_backup_ms == 0 => state(Tone::Calm, "none yet"),
        None => state(Tone::Good, "healthy"),
    }
}

/// A keyspace that a schedule selects.
struct CoveredKeyspace<'a> {
    name: &'a str,
    schedule: &'a str,
    range: Option<&'a RestorableRange>,
    state: Html,
}

/// Renders the restorable times of each keyspace, in the form that `--at` accepts.
fn ranges(context: &PageContext, facts: &Facts) -> Html {
    let mut rows = Vec::new();
    for schedule in &facts.schedules {
        for keyspace in facts.keyspaces.iter().filter(|keyspace| schedule.selects(keyspace, &facts.tenants)) {
            let mut stored = schedule.state.iter().flat_map(|state| &state.restorable);
            let range = stored.find(|range| range.keyspace_id == keyspace.keyspace_id);
            let state = if schedule.leaves_out(keyspace, &facts.tenants) {
                html! { (state(Tone::Warn, "not archived")) p { code { (retention_command(&keyspace.name)) } } }
            } else if range.is_none() {
                state(Tone::Warn, "no backup yet")
            } else {
                state(Tone::Calm, if schedule.archive { "archived" } else { "backups only" })
            };
            rows.push(CoveredKeyspace { name: &keyspace.name, schedule: &schedule.name, range, state });
        }
    }
    Table::new("ranges", rows)
        .text("Keyspace", |one| one.name.to_owned())
        .text("Schedule", |one| one.schedule.to_owned())
        .text("From", |one| known(one.range.map(|range| human::datetime(range.from_ms))))
        .text("Up to", |one| known(one.range.map(|range| human::datetime(range.until_ms))))
        .prose("State", |one| one.state.clone())
        .render(context, "No schedule selects a keyspace.")
}

/// Renders the parts between backticks as code.
fn with_code(text: &str) -> Html {
    html! { @for (index, part) in text.split('`').enumerate() { @if index % 2 == 1 { code { (part) } } @else { (part) } } }
}

pub(super) fn page(context: &PageContext) -> PageResult {
    let summary = context.summary()?;
    let facts = &summary.facts;
    let all = &facts.schedules;
    let may = context.may(Verb::Manage);
    let now_ms = human::now_ms();
    let views: Vec<_> = all.iter().map(|one| ScheduleView::of(one, &facts.keyspaces, &facts.tenants)).collect();
    let is_behind = |name: &str| {
        all.iter().any(|one| one.name == name && (is_archive_behind(one, now_ms) || is_overdue(one, now_ms)))
    };
    let table = Table::new("schedules", views.clone())
        .prose("Name and target", |one| html! { (one.name) p.dim { code { (one.target) } } })
        .prose("State", |one| status(one, is_behind(&one.name)))
        .right("Every", |one| seconds(one.every_seconds))
        .right("Retention", |one| seconds(one.keep_seconds))
        .right("Last", |one| ago(one.last_backup_ms))
        .right("Next", |one| {
            if one.next_backup_ms > now_ms {
                format!("in {}", human::age(one.next_backup_ms, now_ms))
            } else {
                "now".to_owned()
            }
        })
        .right("Archived", |one| ago(one.archived_ms))
        .buttons(may, |one| html! { (button("Run now", "schedule/run", &one.name)) (button("Delete", "schedule/delete", &one.name)) });
    let needs =
        RestoreNeeds::of_cluster(EncryptionView::of(0, &facts.nodes).enabled, &facts.tenants, summary.feature_level)
            .items();
    let restore = html! { div.padded {
        p.dim { "kvctl reads backups directly from their target, and restores them into this cluster or another one." }
        @for one in &views { (command(&format!("kvctl backup list {}", quoted(&one.target)))) (command(&one.restore_command)) }
        @if views.is_empty() { (command("kvctl backup list TARGET")) (command("kvctl backup restore TARGET --at latest")) }
        @if !needs.is_empty() { p { (INTRODUCTION) } ul { @for item in &needs { li { (with_code(item)) } } } }
    } };
    let new = html! { @if may { (button("New schedule", "schedule/new", "")) } };
    let has_ranges = !all.is_empty() && summary.feature_level >= RESTORABLE_RANGES;
    Ok(html! {
        (card("Schedules", new, table.render(context, "No backups are scheduled.")))
        @if has_ranges { (card("Restorable times", html! {}, ranges(context, facts))) }
        (card("Restore", html! {}, restore))
    })
}

pub(super) fn form(verb: &str, context: &PageContext) -> Option<Form> {
    let name = context.text("id");
    let description = html! { "All keyspaces will be backed up to " (chosen("target")) " now, and then every " (chosen("every_seconds")) "." };
    let form = match verb {
        "new" => Form::new("New schedule", "POST /v1/backup-schedules", description)
            .required("Name", "name")
            .required("Target: s3://BUCKET/PREFIX, or a directory under backup_folder", "target")
            .choice("Every", "every_seconds", [(DAY, "day"), (3600, "hour"), (7 * DAY, "week")])
            .choice("Keep", "keep_seconds", [(0, "all backups"), (7 * DAY, "a week"), (30 * DAY, "30 days")]),
        "run" => Form::new(
            format!("Run schedule {name} now"),
            format!("POST /v1/backup-schedules/{}/runs", url::encode(name)),
            "The cluster will take one extra backup, and this page will show its result. The regular times stay the same.",
        ),
        "delete" => Form::new(
            format!("Delete schedule {name}"),
            format!("DELETE /v1/backup-schedules/{}", url::encode(name)),
            "No further backups will be taken. Existing backups are kept.",
        ),
        _ => return None,
    };
    Some(form.dry_run())
}
