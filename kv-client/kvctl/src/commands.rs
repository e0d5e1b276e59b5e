//! The commands, grouped by subject. Each module defines the arguments of a command and implements it as a method of
//! [`Context`](crate::context::Context).

pub(crate) mod apply;
pub(crate) mod redis;
pub(crate) mod transfer;
pub(crate) mod data;
pub(crate) mod backup;
pub(crate) mod security;
pub(crate) mod diagnose;
pub(crate) mod cluster;
mod resume;
mod write_rules;
