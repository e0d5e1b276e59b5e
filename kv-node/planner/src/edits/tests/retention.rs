//! The retention that a keyspace gets for its consumer groups.

use super::*;

/// Applies updates of a new keyspace's retention, each with whether it is for consumers. Returns the last retention, and
/// when a consumer group has set it.
fn after(updates: &[(u64, bool)]) -> (u64, u64) {
    let mut records = with_keyspace(kv_proto::levels::NEWEST);
    let mut last = (0, 0);
    for (commit, &(seconds, is_for_consumers)) in (3..).zip(updates) {
        let retention_seconds = Some(seconds);
        let request =
            UpdateKeyspaceRequest { name: "a".into(), retention_seconds, is_for_consumers, ..Default::default() };
        let (change, keyspace) = keyspaces::update(&records, &request, commit).unwrap();
        records = change.applied_to(&records, Timestamp(commit));
        last = (keyspace.retention_seconds, keyspace.consumer_retention_set_ms);
    }
    last
}

#[test]
fn a_consumer_group_sets_only_a_retention_that_has_never_been_set() {
    let group = (3600, true);
    assert_eq!(after(&[group, group]), (3600, 3));
    for chosen in [60, 0] {
        assert_eq!(after(&[group, (chosen, false), group]), (chosen, 0), "a later choice stands");
        assert_eq!(after(&[(chosen, false), group]), (chosen, 0), "an earlier choice stands");
    }
}
