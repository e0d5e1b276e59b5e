//! Tests of the frontend against a scripted node.

mod requests;
mod watches;
mod node;
