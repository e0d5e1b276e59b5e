//! The part of `doctor` that lists users and roles, and looks for references to deleted objects.
//!
//! Not here: the rules and their wording (kv-view).

use std::collections::BTreeSet;

use kv_proto::pb::access::v1::{GetCallerRequest, ListRolesRequest, ListUsersRequest, Verb};
use kv_proto::pb::admin::v1::GetCatalogRequest;
use kv_view::doctor::references::{DanglingReference, findings};
use kv_view::doctor::{Facts, Finding};

use crate::context::Context;

impl Context {
    /// Returns no findings to a caller who may not list users, because a denied call would go to the audit log.
    pub(super) async fn dangling_references(&self, facts: &Facts) -> Vec<Finding> {
        if facts.nodes.is_empty() {
            return Vec::new();
        }
        let caller = self.admin().get_caller(GetCallerRequest {}).await.unwrap_or_default();
        if !caller.grants.iter().any(|grant| grant.verbs().any(|verb| verb == Verb::Manage)) {
            return Vec::new();
        }
        let Some(first) = self.read_references().await.filter(|found| !found.is_empty()) else { return Vec::new() };
        // The lists come from several calls, so a concurrent change can look like a missing target once.
        findings(&(&first & &self.read_references().await.unwrap_or_default()))
    }

    async fn read_references(&self) -> Option<BTreeSet<DanglingReference>> {
        let admin = self.admin();
        let users = admin.list_users(ListUsersRequest {}).await.ok()?.users;
        let roles = admin.list_roles(ListRolesRequest {}).await.ok()?.roles;
        let response = admin.get_catalog(GetCatalogRequest {}).await.ok()?;
        let catalog = response.catalog?;
        let tenants = [catalog.tenants, response.deleted_tenants].concat();
        Some(DanglingReference::find(&users, &roles, &catalog.keyspaces, &tenants))
    }
}
