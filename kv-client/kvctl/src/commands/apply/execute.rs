//! Sends the requests of one planned change, and waits until later changes can rely on it.

use kv_client::latest::ServiceError;
use kv_client::latest::access::{DeleteRoleRequest, DeleteTenantRequest, DeleteUserRequest};
use kv_proto::pb::admin::v1::{
    CreateBackupScheduleRequest, DeleteBackupScheduleRequest, Keyspace, KeyspaceListing, UpdateKeyspaceRequest,
    UpdateSettingsRequest,
};
use kv_proto::timestamp::now_ms;

use super::change::{Action, Change};
use super::manifest::Manifest;
use super::requests;
use super::schema::Kind;
use crate::commands::cluster::keyspace::{identity, replicas};
use crate::context::Context;
use crate::io::exit::{Explain as _, Failure};

const MISSING_SCHEDULE_HINT: &str =
    "the schedule may be missing now, and then takes no backups: fix the cause and apply the file again";

impl Context {
    pub(super) async fn execute_change(&self, change: &Change) -> Result<(), Failure> {
        let doing = format!("{} {}", change.action.verb(), change.subject());
        let unreached = match change.action {
            Action::Create | Action::Update => self.save_object(&doing, change).await?,
            Action::Delete => self.delete_object(&doing, change).await?,
        };
        self.note_unreached(&unreached);
        Ok(())
    }

    /// Takes back the retention that an archiving schedule has given to keyspaces for which the file declares none.
    pub(super) async fn keep_without_retention(&self, manifest: &Manifest, change: &Change) -> Result<(), Failure> {
        let declared = manifest.objects.iter().filter(|(_, object)| object.fields.number("retention") == Some(0));
        let affected = declared.filter(|(id, _)| change.id.0 == Kind::Schedule || **id == change.id);
        let names: Vec<&String> = affected.map(|((_, name), _)| name).collect();
        if names.is_empty() {
            return Ok(());
        }
        let keyspaces = self.keyspaces().await?.into_iter().filter_map(|listing| listing.keyspace);
        for keyspace in keyspaces.filter(|keyspace| keyspace.retention_seconds > 0 && names.contains(&&keyspace.name)) {
            let name = &keyspace.name;
            let request =
                UpdateKeyspaceRequest { name: name.clone(), retention_seconds: Some(0), ..Default::default() };
            let request = request.bound_to(Some(keyspace.identity()));
            self.write(&format!("update keyspace {name}"), self.admin().update_keyspace(request)).await?;
            self.output
                .alert(&format!("warning: keyspace {name} is not archived, because the file sets its retention to 0"));
        }
        Ok(())
    }

    /// Returns the nodes that have not confirmed a change of permissions.
    async fn save_object(&self, doing: &str, change: &Change) -> Result<Vec<u64>, Failure> {
        let admin = self.admin();
        Ok(match change.id.0 {
            Kind::Tenant => self.write(doing, admin.save_tenant(requests::tenant(change))).await?.unreached_node_ids,
            Kind::Role => self.write(doing, admin.save_role(requests::role(change))).await?.unreached_node_ids,
            Kind::User => self.write(doing, admin.save_user(requests::user(change))).await?.unreached_node_ids,
            Kind::Setting => {
                self.write(doing, admin.update_settings(requests::setting(&change.id.1, &change.changed))).await?;
                Vec::new()
            }
            Kind::Keyspace => {
                let mut seen = change.keyspace;
                let mut has_default_retention = false;
                if change.action == Action::Create {
                    let created = self.write(doing, admin.create_keyspace(requests::create_keyspace(change))).await?;
                    seen = created.keyspace.as_ref().map(Keyspace::identity);
                    has_default_retention = created.keyspace.as_ref().is_some_and(Keyspace::has_never_had_retention);
                    self.await_ready(KeyspaceListing { keyspace: created.keyspace, shards: 0 }).await?;
                }
                // A creation cannot express an explicit 0, which keeps consumer groups from setting a retention.
                let refuses_retention = has_default_retention && change.changed.number("retention") == Some(0);
                if change.action == Action::Update || refuses_retention || requests::needs_update(change) {
                    let request = requests::update_keyspace(change).bound_to(seen);
                    let voters = request.replicas;
                    let updated = self.write(doing, admin.update_keyspace(request)).await?;
                    replicas::check_applied(voters, updated.keyspace.as_ref())?;
                }
                Vec::new()
            }
            Kind::Schedule => {
                self.save_schedule(doing, change).await?;
                Vec::new()
            }
        })
    }

    /// Creates or replaces a schedule in one catalog edit. Nodes up to release 0.1.1 need a deletion and a creation.
    async fn save_schedule(&self, doing: &str, change: &Change) -> Result<(), Failure> {
        let admin = self.admin();
        let replace = change.action == Action::Update;
        let request = CreateBackupScheduleRequest { schedule: Some(requests::schedule(change, now_ms())), replace };
        let warn = |failure: Failure| failure.advise(MISSING_SCHEDULE_HINT);
        let Err(error) = self.writing(doing, admin.create_backup_schedule(request.clone())).await else {
            return Ok(());
        };
        if !replace {
            return Err(warn(error.write(doing)));
        }
        if !matches!(error.service().map(|error| error.latest().error), Some(ServiceError::AlreadyExists { .. })) {
            return Err(error.write(doing));
        }
        self.delete_object(doing, change).await.map_err(warn)?;
        self.write(doing, admin.create_backup_schedule(request)).await.map(drop).map_err(warn)
    }

    /// Returns the nodes that have not confirmed a change of permissions.
    async fn delete_object(&self, doing: &str, change: &Change) -> Result<Vec<u64>, Failure> {
        let admin = self.admin();
        let (kind, name) = change.id.clone();
        Ok(match kind {
            Kind::Tenant => {
                self.write(doing, admin.delete_tenant(DeleteTenantRequest { name })).await?.unreached_node_ids
            }
            Kind::Role => self.write(doing, admin.delete_role(DeleteRoleRequest { name })).await?.unreached_node_ids,
            Kind::User => self.write(doing, admin.delete_user(DeleteUserRequest { name })).await?.unreached_node_ids,
            Kind::Setting => {
                let request = UpdateSettingsRequest { set: Vec::new(), reset: vec![name] };
                self.write(doing, admin.update_settings(request)).await?;
                Vec::new()
            }
            Kind::Keyspace => {
                let deleted =
                    self.write(doing, admin.delete_keyspace(identity::deletion(&name, change.keyspace))).await?;
                let keyspace = deleted.keyspace.unwrap_or_default();
                // Only the deletion of its tenant depends on this wait, and reports a keyspace that remains.
                let _ = tokio::time::timeout(self.global.timeout, self.await_erased(&keyspace)).await;
                Vec::new()
            }
            Kind::Schedule => {
                self.write(doing, admin.delete_backup_schedule(DeleteBackupScheduleRequest { name })).await?;
                Vec::new()
            }
        })
    }
}
