//! Checks the responses and watches of an etcd keyspace against one model of its history.
//!
//! A watch of all keys gives the state at every revision, and each response names its revision. So strict
//! serializability needs no search: a response must equal the model's at that revision, and revisions must respect real
//! time. [`rule`] lists the rules.
//!
//! Invariants: the keyspace was empty when the history began, and only the history's clients change or compact it. They
//! use no earlier revision. The checker shares only the message types with the product.
//!
//! Not here: invalid requests, and the options that do not depend on concurrency (the differential test in tests/etcd).

#[cfg(test)]
mod tests;
mod watches;
mod causes;
mod responses;
mod evidence;
mod model;
pub mod rule;
pub mod history;

use self::evidence::Evidence;
use self::history::History;
use self::model::Timeline;
use self::rule::Report;

/// Checks every rule. If the revisions are not consecutive, there is no model, and no other rule is checked.
#[must_use]
pub fn check(history: &History) -> Report {
    let mut report = Report::default();
    match Timeline::rebuild(history).and_then(|timeline| Evidence::new(history, timeline)) {
        Ok(evidence) => {
            responses::check(&evidence, &mut report);
            causes::check(&evidence, &mut report);
            watches::check(&evidence, &mut report);
        }
        Err(violation) => report.violations.push(violation),
    }
    report
}
