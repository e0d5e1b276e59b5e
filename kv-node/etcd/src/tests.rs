//! Tests of the frontend against a scripted node.

mod pacing;
mod requests;
mod backlog;
mod watches;
mod node;
