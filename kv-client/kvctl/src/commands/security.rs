//! Commands for authentication, role-based access control, tenants, encryption at rest and the audit log.

pub(crate) mod authentication;
pub(crate) mod user;
pub(crate) mod role;
pub(crate) mod api_key;
pub(crate) mod login;
pub(crate) mod encryption;
pub(crate) mod tenant;
pub(crate) mod tenant_keys;
pub(crate) mod audit;
pub(crate) mod cluster_secret;
