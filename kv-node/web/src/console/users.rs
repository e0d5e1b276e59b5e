//! The console's page for managing users, API keys, roles and tenants.

use kv_proto::pb::access::v1::{ListRolesRequest, ListTenantsRequest, ListUsersRequest, SecurityMode, Verb};
use kv_view::access::{ApiKeyView, Names, QuotaView, TenantView, UserView, describe, rate_limit};
use kv_view::human;
use maud::{Html, html};

use super::PageResult;
use super::context::PageContext;
use super::form::{Form, button, chosen};
use super::parts::{Tone, card, known, state};
use super::table::Table;
use crate::problem::Problem;
use crate::url;

const ADMIN: &str = "admin";
const GRANT: &str = "read,write:orders:app/";
const LIMIT_UNCHANGED: &str = "unchanged; 0 for no limit";

fn buttons(noun: &str, name: &str) -> Html {
    html! { (button("Edit", &format!("{noun}/edit"), name)) (button("Delete", &format!("{noun}/delete"), name)) }
}

fn quota(quota: &QuotaView, show: impl Fn(u64) -> String) -> Html {
    html! { (show(quota.used)) @if quota.limit > 0 { span.dim { " of " (show(quota.limit)) } } }
}

pub(super) async fn page(context: &PageContext) -> PageResult {
    context.require(Verb::Manage)?;
    let call = &context.call;
    let users = call.ask(ListUsersRequest {}).await?;
    let roles = call.ask(ListRolesRequest {}).await?;
    let tenants = call.ask(ListTenantsRequest {}).await?;
    let keyspaces = context.summary().into_iter().flat_map(|summary| &summary.facts.keyspaces);
    let names: Names = keyspaces.map(|keyspace| (keyspace.keyspace_id, keyspace.name.clone())).collect();
    let keys = users.users.iter().flat_map(|user| user.keys.iter().map(move |key| ApiKeyView::of(user, key)));
    let keys = Table::new("api-keys", keys)
        .text("ID", |key| key.id.clone())
        .text("User", |key| key.user.clone())
        .prose("Note", |key| key.note.clone())
        .right("Limit, operations/s", |key| rate_limit(key.operations_per_second))
        .buttons(true, |key| buttons("api-key", &key.id));
    let users = Table::new("users", users.users.iter().map(UserView::of))
        .text("Name", |user| user.name.clone())
        .prose("Roles", |user| user.roles.join(", "))
        .text("Password", |user| known(user.has_password.then_some("set")))
        .text("etcd keyspace", |user| known(Some(user.etcd_keyspace.clone()).filter(|name| !name.is_empty())))
        .right("API keys", |user| user.keys)
        .right("Limit, operations/s", |user| rate_limit(user.operations_per_second))
        .buttons(true, |user| buttons("user", &user.name));
    let roles = Table::new("roles", roles.roles)
        .text("Name", |role| role.name.clone())
        .prose("Permissions", |role| html! { @for grant in &role.grants { p { (describe(grant, &names)) } } })
        .buttons(true, |role| html! { @if role.name != ADMIN { (buttons("role", &role.name)) } });
    let kept: Vec<_> = tenants.deleted_tenants.iter().filter(|one| !one.is_erased).map(|one| &*one.name).collect();
    let kept = html! { @if !kept.is_empty() { div.padded { p.dim {
        "The cluster keeps the encryption keys of these deleted tenants, so that their backups can be restored: "
        (kept.join(", ")) ". " code { "kvctl tenant erase" } " destroys them."
    } } } };
    let tenants = Table::new("tenants", tenants.tenants.iter().map(TenantView::of))
        .text("Name", |tenant| tenant.name.clone())
        .prose("Keyspaces", |tenant| tenant.keyspaces.join(", "))
        .text("Values", |tenant| {
            if tenant.erased {
                "erased"
            } else if tenant.sealed {
                "encrypted"
            } else {
                "unencrypted"
            }
        })
        .right("Operations/s", |tenant| quota(&tenant.operations_per_second, human::grouped))
        .right("Data", |tenant| quota(&tenant.bytes, |bytes| human::quota_used(bytes, tenant.bytes.limit)))
        .right("Connections", |tenant| quota(&tenant.connections, human::grouped))
        .buttons(true, |tenant| buttons("tenant", &tenant.name));
    Ok(html! {
        @if context.caller()?.mode() != SecurityMode::Required {
            p.notice.warn { (state(Tone::Warn, "Insecure")) " Any client that can connect has full access. See " code { "kvctl security" } "." }
        }
        (card("Users", button("New user", "user/new", ""), users.render(context, "There are no users.")))
        (card("API keys", html! {}, keys.render(context, "There are no API keys. kvctl api-key create makes one.")))
        (card("Roles", button("New role", "role/new", ""), roles.render(context, "Only the built-in admin role exists. It has all permissions.")))
        (card("Tenants", button("New tenant", "tenant/new", ""), html! { (tenants.render(context, "No tenants. A tenant is a group of keyspaces with shared quotas.")) (kept) }))
    })
}

/// Returns the form that edits a user. Its etcd keyspace is prefilled, so that an emptied field can clear it.
pub(super) async fn edit_user_form(context: &PageContext) -> Result<Option<Form>, Problem> {
    let users = context.call.ask(ListUsersRequest {}).await?.users;
    let Some(user) = users.iter().find(|user| user.name == context.text("id")) else { return Ok(None) };
    Ok(form("user", "edit", context).map(|form| form.edited("etcd keyspace", "etcd_keyspace", &user.etcd_keyspace)))
}

pub(super) fn form(noun: &str, verb: &str, context: &PageContext) -> Option<Form> {
    let name = context.text("id");
    let path = format!("/v1/{noun}s/{}", url::encode(name));
    let title = if noun == "api-key" { "API key" } else { noun };
    let new = || {
        Form::new(
            format!("New {noun}"),
            format!("POST /v1/{noun}s"),
            html! { "The " (noun) " " (chosen("name")) " will be created." },
        )
        .required("Name", "name")
    };
    let edit = || {
        Form::new(
            format!("Edit {title} {name}"),
            format!("PATCH {path}"),
            "The change applies immediately, including to open connections.",
        )
    };
    let delete =
        |description| Form::new(format!("Delete {title} {name}"), format!("DELETE {path}"), description).irreversible();
    let password =
        |hint| html! { input type="password" name="password" autocomplete="new-password" placeholder=(hint); };
    let rate = |form: Form, hint| form.number("Operations per second", "operations_per_second", hint);
    let limits =
        |form: Form, hint| rate(form, hint).number("Bytes", "bytes", hint).number("Connections", "connections", hint);
    Some(match (noun, verb) {
        ("user", "new") => rate(
            new().field("Password", password("none, for a service account")).list("Roles", "roles", ""),
            "no limit",
        )
        .optional("etcd keyspace", "etcd_keyspace", "etcd"),
        ("user", "edit") => {
            let form = edit().field("Password", password("unchanged")).list("Add roles", "add_roles", "");
            rate(form.list("Remove roles", "remove_roles", ""), LIMIT_UNCHANGED)
        }
        ("api-key", "edit") => rate(edit(), LIMIT_UNCHANGED),
        ("api-key", "delete") => delete("The API key will be revoked, also on open connections."),
        ("user", "delete") => delete("The user's login tokens and API keys will be revoked."),
        ("role", "new") => new().list("Grants", "grants", GRANT),
        ("role", "edit") => edit().list("Grant", "grant", GRANT).list("Revoke", "revoke", ""),
        ("role", "delete") => delete("All users with this role will lose its permissions."),
        ("tenant", "new") => limits(new(), "no limit").choice(
            "Values",
            "sealed",
            [(false, "unencrypted"), (true, "encrypted at rest (permanent)")],
        ),
        ("tenant", "edit") => limits(edit(), LIMIT_UNCHANGED),
        ("tenant", "delete") => delete(
            "The tenant will be deleted. It must have no keyspaces. If it is encrypted, the cluster keeps its keys for its backups.",
        ),
        _ => return None,
    })
}
