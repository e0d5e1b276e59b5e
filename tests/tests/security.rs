//! Authentication, permissions, tenants, quotas, keys and encryption at rest.

mod access_control;
mod audit_log;
mod credential_ends;
mod enable_security;
mod encryption_at_rest;
mod join_tokens;
mod logins;
mod old_catalog;
mod permissions;
mod privacy;
mod reload;
mod secret_files;
mod secret_rotation;
mod slow_log;
mod space_quota;
mod tenant_keys;
mod tenants;
mod token_rotation;
mod whoami;
