//! Clusters that are open, and certificates that end.

use super::*;

#[test]
fn an_insecure_cluster_is_a_note_and_an_expiring_certificate_is_a_problem() {
    let mut facts = healthy();
    let status = |facts: &mut Facts, change: fn(&mut NodeStatus)| {
        facts.nodes.iter_mut().take(1).for_each(|node| node.status.iter_mut().for_each(change))
    };
    status(&mut facts, |status| status.is_open = true);
    let found = diagnose(&facts);
    assert_eq!((found.len(), found[0].problem, has_problems(&found)), (1, "cluster-open", false));
    status(&mut facts, |status| (status.is_open, status.certificate_expires_ms) = (false, NOW + 10 * 24 * 3_600_000));
    let found = diagnose(&facts);
    assert_eq!((found[0].problem, found[0].severity), ("certificate-expires", Severity::Warning));
    status(&mut facts, |status| status.certificate_expires_ms = NOW - 1);
    let found = diagnose(&facts);
    assert!(found[0].severity == Severity::Critical && found[0].what.contains("has expired"), "{found:?}");
}

#[test]
fn gaps_in_encryption_at_rest_are_problems() {
    use kv_proto::pb::admin::v1::EncryptionStatus;

    let enabled = EncryptionStatus { is_enabled: true, ..Default::default() };
    let problems = |first: Option<EncryptionStatus>| {
        let mut facts = healthy();
        for (index, status) in facts.nodes.iter_mut().flat_map(|node| &mut node.status).enumerate() {
            status.encryption = if index == 0 { first.clone() } else { Some(enabled.clone()) };
        }
        diagnose(&facts).iter().map(|finding| finding.problem).collect::<Vec<_>>()
    };
    assert!(problems(Some(enabled.clone())).is_empty());
    assert_eq!(problems(None), ["encryption-partial"]);
    let exposed = EncryptionStatus { has_secret_in_data_dir: true, ..enabled.clone() };
    assert_eq!(problems(Some(exposed)), ["secret-beside-data"]);
    let stalled = EncryptionStatus { problem: "no space".to_owned(), ..enabled.clone() };
    assert_eq!(problems(Some(stalled)), ["encryption-stalled"]);
}
