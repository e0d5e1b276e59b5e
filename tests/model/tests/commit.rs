//! The configurations of the model check. Each test visits every state of its configurations, and requires the milestones
//! that show that its ingredients took effect. docs/testing/model-check.md has their sizes.

use kv_model::Catalog::{New, Old};
use kv_model::Change::{Merge, Split};
use kv_model::Milestone::{
    Abort, ChangeBesideLocks, Commit, Forgetting, OverlappingAttempts, Refusal, RepeatedBatch, RepeatedPart, Rivals,
};
use kv_model::{Batch, Config, Guarantee, Milestone, Violation, check};

/// Shards 2, 3 and 4, with the keys `a`, `b` and `c`.
const THREE_SHARDS: Config =
    Config { boundaries: &["b", "c"], change: None, requests: &[], later_seconds: &[], clock_ahead_seconds: 0 };

/// Shard 2 with the key `a`, and shard 3 with the others.
const TWO_SHARDS: Config = Config { boundaries: &["b"], ..THREE_SHARDS };

/// By this time, an attempt of time 0 has expired, and a session of time 0 may be evicted.
const AFTER_THE_RETRY_WINDOW: &[u64] = &[121];

const PUT_AB: Batch = Batch { client: 1, if_absent: &[], puts: &["a", "b"] };
const PUT_ABC: Batch = Batch { puts: &["a", "b", "c"], ..PUT_AB };
const PUT_AB_UNLESS_C: Batch = Batch { if_absent: &["c"], ..PUT_AB };
const RIVAL_PUT_C: Batch = Batch { client: 2, if_absent: &[], puts: &["c"] };

/// Checks all guarantees, and that commits, aborts and the given milestones are reached.
fn verify(config: Config, milestones: &[Milestone]) -> Result<(), Violation> {
    let report = check(config)?;
    println!("{report:?}");
    for milestone in [Commit, Abort].iter().chain(milestones) {
        assert!(report.milestones.contains(milestone), "no state reaches {milestone:?}");
    }
    Ok(())
}

#[test]
fn retries_overlap_during_a_split() -> Result<(), Violation> {
    let config = Config { change: Some(Split("c")), requests: &[(PUT_ABC, Old), (PUT_ABC, New)], ..TWO_SHARDS };
    verify(config, &[OverlappingAttempts, ChangeBesideLocks])
}

#[test]
fn retries_overlap_during_a_split_while_a_rival_breaks_their_condition() -> Result<(), Violation> {
    let requests = &[(PUT_AB_UNLESS_C, Old), (PUT_AB_UNLESS_C, New), (RIVAL_PUT_C, Old)];
    let config = Config { change: Some(Split("c")), requests, ..TWO_SHARDS };
    verify(config, &[OverlappingAttempts, ChangeBesideLocks, Refusal])
}

#[test]
fn retries_overlap_while_a_participant_is_merged_away() -> Result<(), Violation> {
    let config = Config { change: Some(Merge("c")), requests: &[(PUT_ABC, Old), (PUT_ABC, New)], ..THREE_SHARDS };
    verify(config, &[OverlappingAttempts, ChangeBesideLocks])
}

#[test]
fn retries_overlap_while_the_primary_is_merged_away() -> Result<(), Violation> {
    const BATCH: Batch = Batch { puts: &["b", "a", "c"], ..PUT_AB };
    let config = Config { change: Some(Merge("b")), requests: &[(BATCH, Old), (BATCH, New)], ..THREE_SHARDS };
    verify(config, &[OverlappingAttempts, ChangeBesideLocks])
}

/// The part in the merge's target has only a read lock, so no key conflicts with the retry.
#[test]
fn a_merge_turns_the_retry_into_a_single_shard_write() -> Result<(), Violation> {
    const BATCH: Batch = Batch { client: 1, if_absent: &["a"], puts: &["b"] };
    let requests = &[(BATCH, Old), (BATCH, New)];
    let config = Config { change: Some(Merge("b")), requests, later_seconds: AFTER_THE_RETRY_WINDOW, ..TWO_SHARDS };
    verify(config, &[ChangeBesideLocks, Forgetting, RepeatedBatch])
}

#[test]
fn a_split_turns_the_retry_of_a_single_shard_write_into_a_transaction() -> Result<(), Violation> {
    let config = Config {
        boundaries: &[],
        change: Some(Split("b")),
        requests: &[(PUT_AB, Old), (PUT_AB, New)],
        later_seconds: AFTER_THE_RETRY_WINDOW,
        clock_ahead_seconds: 0,
    };
    verify(config, &[ChangeBesideLocks, Forgetting, RepeatedPart, RepeatedBatch])
}

/// If both committed, that would be write skew.
#[test]
fn two_transactions_write_the_keys_of_each_others_conditions() -> Result<(), Violation> {
    const RIVAL: Batch = Batch { if_absent: &["a"], ..RIVAL_PUT_C };
    verify(Config { requests: &[(PUT_AB_UNLESS_C, Old), (RIVAL, Old)], ..THREE_SHARDS }, &[Rivals, Refusal])
}

#[test]
fn three_shards_forget_a_transaction() -> Result<(), Violation> {
    verify(Config { requests: &[(PUT_ABC, Old)], later_seconds: AFTER_THE_RETRY_WINDOW, ..THREE_SHARDS }, &[Forgetting])
}

#[test]
fn a_retry_meets_two_shards_that_forget() -> Result<(), Violation> {
    let requests = &[(PUT_AB, Old), (PUT_AB, Old)];
    let config = Config { requests, later_seconds: AFTER_THE_RETRY_WINDOW, ..TWO_SHARDS };
    verify(config, &[Forgetting, RepeatedPart, RepeatedBatch, OverlappingAttempts])
}

/// An attempt that starts after 100 s outlives a session of time 0, unless it renews that session. The batch breaks its own
/// condition, and the coordinators' clocks are as far ahead as the protocol allows.
#[test]
fn a_retry_starts_shortly_before_its_session_may_be_evicted() -> Result<(), Violation> {
    const BATCH: Batch = Batch { if_absent: &["a"], ..PUT_AB };
    let requests = &[(BATCH, Old), (BATCH, Old)];
    let config = Config { requests, later_seconds: &[100, 130], clock_ahead_seconds: 29, ..TWO_SHARDS };
    verify(config, &[Forgetting, RepeatedPart, Refusal])
}

#[test]
fn retries_meet_a_merge_a_rival_and_shards_that_forget() -> Result<(), Violation> {
    const BATCH: Batch = Batch { client: 1, if_absent: &["a"], puts: &["b"] };
    const RIVAL: Batch = Batch { puts: &["a"], ..RIVAL_PUT_C };
    let requests = &[(BATCH, Old), (BATCH, New), (RIVAL, Old)];
    let config = Config { change: Some(Merge("b")), requests, later_seconds: AFTER_THE_RETRY_WINDOW, ..TWO_SHARDS };
    verify(config, &[ChangeBesideLocks, Refusal, Forgetting, RepeatedBatch])
}

/// The negative control: a late prepare breaks a promise that its shard has forgotten.
#[test]
fn a_coordinator_whose_clock_is_too_far_ahead_gives_a_false_answer() {
    let requests = &[(PUT_AB, Old)];
    let config = Config { requests, later_seconds: AFTER_THE_RETRY_WINDOW, clock_ahead_seconds: 70, ..TWO_SHARDS };
    assert_eq!(check(config).unwrap_err().guarantee, Guarantee::TrueAnswers);
}

#[test]
#[ignore = "long tier: millions of states"]
fn a_retry_meets_three_shards_that_forget() -> Result<(), Violation> {
    let requests = &[(PUT_ABC, Old), (PUT_ABC, Old)];
    let config = Config { requests, later_seconds: AFTER_THE_RETRY_WINDOW, ..THREE_SHARDS };
    verify(config, &[Forgetting, RepeatedPart, RepeatedBatch, OverlappingAttempts])
}

/// Every ingredient at once. The rival and the batch itself both break the condition.
#[test]
#[ignore = "long tier: millions of states"]
fn retries_meet_a_split_a_rival_and_shards_that_forget() -> Result<(), Violation> {
    const BATCH: Batch = Batch { if_absent: &["c"], ..PUT_ABC };
    let requests = &[(BATCH, Old), (BATCH, New), (RIVAL_PUT_C, Old)];
    let config = Config { change: Some(Split("c")), requests, later_seconds: AFTER_THE_RETRY_WINDOW, ..TWO_SHARDS };
    verify(config, &[OverlappingAttempts, ChangeBesideLocks, Refusal, Forgetting, RepeatedPart])
}
