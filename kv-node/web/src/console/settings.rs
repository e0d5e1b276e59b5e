//! The console's Settings page: each setting's value and origin, and forms for the settings that can change at runtime.

use kv_proto::pb::access::v1::Verb;
use kv_proto::pb::admin::v1::ListSettingsRequest;
use kv_view::settings::SettingView;
use maud::html;

use super::PageResult;
use super::context::PageContext;
use super::form::{Form, button};
use super::parts::{card, known};
use super::table::Table;
use crate::problem::Problem;

fn table(name: &'static str, settings: Vec<SettingView>) -> Table<'static, SettingView> {
    let value = |text: &str| known((!text.is_empty()).then(|| html! { code { (text) } }));
    Table::new(name, settings)
        .rows_max(100)
        .prose("Setting", |one| html! { code { b { (one.name) } } p.dim { (one.help.replace('`', "")) } })
        .prose("Value", move |one| value(&one.value))
        .text("Set by", |one| html! { span.dim[one.origin == "default"] { (one.origin) } })
        .text("Default", move |one| html! { span.dim { (value(&one.default)) } })
}

pub(super) async fn page(context: &PageContext) -> PageResult {
    context.require(Verb::Observe)?;
    let listed = context.call.ask(ListSettingsRequest {}).await?;
    let (live, mut others): (Vec<_>, _) = listed.settings.iter().map(SettingView::of).partition(|one| one.live);
    others.sort_by_key(|one| one.origin == "default");
    let live = table("live", live).buttons(context.may(Verb::Manage), |one| {
        html! {
            @if one.origin == "cluster" { (button("Reset", "setting/reset", &one.name)) }
            (button("Change", "setting/change", &one.name))
        }
    });
    Ok(html! {
        (card("Cluster-wide settings", html! { span.dim { "Changes apply without a restart." } }, live.render(context, "")))
        (card(format!("Settings of node {}", listed.node_id), html! { span.dim { "Changes require a restart." } }, table("own", others).render(context, "")))
    })
}

pub(super) async fn form(verb: &str, context: &PageContext) -> Result<Option<Form>, Problem> {
    let listed = context.call.ask(ListSettingsRequest {}).await?;
    let name = context.text("id");
    let form = |title, description| Form::new(format!("{title} {name}"), "PATCH /v1/settings", description).dry_run();
    Ok(listed.settings.iter().find(|one| one.name == name).map(|one| match verb {
        "reset" => form("Reset", "Each node will revert to the value that it was started with.").fixed("reset.0", name),
        _ => form("Change", "The value applies to all nodes immediately, and persists across restarts.").edited(
            "Value",
            &format!("set.{name}"),
            &one.value,
        ),
    }))
}
