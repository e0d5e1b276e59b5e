use super::*;

fn ms(millis: u64) -> Timestamp {
    Timestamp::from_millis(millis)
}

/// Builds an inventory from backups and, for each keyspace ID, the spans of its segments in milliseconds.
fn inventory(backups: Vec<Backup>, archives: &[(u32, &[(u64, u64)])]) -> Inventory {
    let timelines = archives.iter().map(|(id, spans)| (*id, Timeline::of_spans(spans))).collect();
    Inventory { backups, timelines, ..Inventory::default() }
}

fn deleted(name: &str, by: u64) -> Record {
    Record { deleted_by: Some(ms(by).0), ..Record::new(name, 1) }
}

/// Starts from the first backup. Returns `NAME BACKUP..TIME` for each keyspace, and the warnings.
fn select(inventory: &Inventory, only: &[&str], until: Option<u64>) -> std::result::Result<(String, String), String> {
    let only: Vec<String> = only.iter().map(|name| (*name).to_owned()).collect();
    let until = until.map(|until| Timestamp(ms(until + 1).0 - 1));
    let renamed = BTreeMap::new();
    let request = Request { start: &inventory.backups[0].manifest, only: &only, renamed: &renamed, until };
    let selection = inventory.select(&request).map_err(|error| error.to_string())?;
    let describe = |(name, selected): (&String, &Selected<'_>)| {
        format!("{name} {}..{}", selected.backup.manifest.timestamp().millis(), selected.at.millis())
    };
    let keyspaces: Vec<_> = selection.keyspaces.iter().map(describe).collect();
    Ok((keyspaces.join(", "), selection.warnings.join("\n")))
}

#[test]
fn a_stalled_keyspace_holds_no_other_back_and_is_reported() {
    let backups = vec![Backup::full(10, &[("a", 2), ("b", 3), ("plain", 4)])];
    let stalled = inventory(backups.clone(), &[(2, &[(10, 20), (20, 90)]), (3, &[(10, 20)])]);
    let (keyspaces, warnings) = select(&stalled, &[], None).unwrap();
    assert_eq!(keyspaces, "a 10..90, b 10..20, plain 10..10");
    assert!(warnings.starts_with("keyspace b is restored only up to") && warnings.lines().count() == 1, "{warnings}");
    let healthy = inventory(backups, &[(2, &[(10, 90)]), (3, &[(10, 90)])]);
    assert_eq!(select(&healthy, &[], None).unwrap().1, "");
}

#[test]
fn a_deleted_keyspace_is_restored_only_before_its_deletion_or_by_name() {
    let backups = vec![Backup::full(10, &[("a", 2), ("b", 3)])];
    let mut recorded = inventory(backups, &[(2, &[(10, 90)]), (3, &[(10, 20)])]);
    recorded.records.insert(3, deleted("b", 25));
    for until in [None, Some(50)] {
        let (keyspaces, warnings) = select(&recorded, &[], until).unwrap();
        assert_eq!(keyspaces, format!("a 10..{}", until.unwrap_or(90)));
        assert!(warnings.contains("keyspace b was deleted"), "{warnings}");
    }
    assert_eq!(select(&recorded, &[], Some(15)).unwrap(), ("a 10..15, b 10..15".into(), String::new()));
    assert_eq!(select(&recorded, &["b"], None).unwrap().0, "b 10..20");
    assert!(select(&recorded, &["b"], Some(50)).unwrap_err().contains("00:00:00.019Z"));

    let mut unrecorded = Inventory { records: BTreeMap::new(), ..recorded };
    unrecorded.backups.push(Backup::full(40, &[("a", 2)]));
    assert_eq!(select(&unrecorded, &[], None).unwrap().0, "a 10..90", "a later backup shows the deletion");
}

#[test]
fn new_and_recreated_keyspaces_start_from_their_baselines() {
    let backups = vec![Backup::full(10, &[("a", 2)]), Backup::baseline(32, ("a", 3)), Backup::baseline(42, ("new", 4))];
    let mut inventory = inventory(backups, &[(2, &[(10, 20)]), (3, &[(30, 90)]), (4, &[(40, 90)])]);
    inventory.records.insert(2, deleted("a", 25));
    assert_eq!(select(&inventory, &[], None).unwrap(), ("a 32..90, new 42..90".into(), String::new()));
    assert_eq!(select(&inventory, &["new"], Some(50)).unwrap().0, "new 42..50");
    assert_eq!(select(&inventory, &[], Some(15)).unwrap().0, "a 10..15");
    let request = Request { start: &inventory.backups[0].manifest, only: &[], renamed: &BTreeMap::new(), until: None };
    assert_eq!(inventory.archives_needed(&request), BTreeMap::from([(2, ms(10)), (3, ms(32)), (4, ms(42))]));
}

#[test]
fn an_archived_keyspace_without_a_backup_is_reported() {
    let mut inventory = inventory(vec![Backup::full(10, &[("a", 2)])], &[(2, &[(10, 90)])]);
    inventory.others = BTreeMap::from([(1, ms(2)..=ms(5)), (7, ms(40)..=ms(80))]);
    let warnings = select(&inventory, &[], None).unwrap().1;
    assert!(warnings.contains("keyspace with ID 7") && warnings.lines().count() == 1, "{warnings}");
    assert_eq!(select(&inventory, &[], Some(30)).unwrap().1, "", "it did not exist yet");
    assert_eq!(select(&inventory, &["a"], None).unwrap().1, "");
}

#[test]
fn a_gap_is_reported_unless_a_later_backup_bridges_it() {
    let mut inventory = inventory(vec![Backup::full(10, &[("a", 2)])], &[(2, &[(10, 20), (30, 30), (30, 90)])]);
    let (keyspaces, warnings) = select(&inventory, &[], None).unwrap();
    assert!(keyspaces == "a 10..20" && warnings.contains("has a gap"), "{keyspaces}: {warnings}");
    inventory.backups.push(Backup::partial(35, &[("a", 2)]));
    assert_eq!(select(&inventory, &[], None).unwrap(), ("a 35..90".into(), String::new()));
    assert_eq!(select(&inventory, &[], Some(50)).unwrap().0, "a 35..50");
}

#[test]
fn a_refusal_names_the_last_time_that_all_keyspaces_can_be_restored_to() {
    let backups = vec![Backup::full(10, &[("a", 2), ("b", 3), ("plain", 4)]), Backup::baseline(60, ("b", 3))];
    // The archive of `a` ends within the gap of `b`.
    let inventory = inventory(backups, &[(2, &[(10, 50)]), (3, &[(10, 30), (58, 90)])]);
    for (only, last) in [(["a"].as_slice(), 49), (&["a", "b"], 29), (&[], 10)] {
        let error = select(&inventory, only, Some(80)).unwrap_err();
        assert!(error.contains(&format!("before the requested one is {}:", format_time(ms(last)))), "{error}");
        assert!(select(&inventory, only, Some(last)).is_ok() && select(&inventory, only, Some(last + 1)).is_err());
    }
}

#[test]
fn every_time_that_is_shown_for_the_latest_state_is_accepted() {
    let backups = vec![Backup::full(10, &[("a", 2), ("b", 3), ("plain", 4)])];
    let inventory = inventory(backups, &[(2, &[(10, 90)]), (3, &[(10, 20)])]);
    let renamed = BTreeMap::new();
    let request = Request { start: &inventory.backups[0].manifest, only: &[], renamed: &renamed, until: None };
    let Selection { keyspaces, warnings } = inventory.select(&request).unwrap();
    for (name, shown) in [("a", 89), ("b", 19), ("plain", 10)] {
        assert_eq!(keyspaces[name].restorable.millis(), shown);
        assert!(select(&inventory, &[name], Some(shown)).is_ok(), "{name}");
    }
    assert!(warnings[0].ends_with(&format_time(ms(89))), "{warnings:?}");
}
