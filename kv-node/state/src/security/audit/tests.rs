//! Tests of the audit log with its writer thread and its files.

use std::fs;

use kv_node_base::config::{Config, StorageKind};
use kv_proto::pb::raft::v1::AuditFile;

use super::chain::Line;
use super::verify::verify;
use super::*;

const TENANT: Trail = Trail::Tenant(1);

fn event(does: &str) -> Event {
    Event::of_node(1, does)
}

fn lines(audit: &Audit, trail: Trail) -> Vec<Line> {
    audit.logs().unwrap().reader(1).list().lines(trail).map(|text| Line::read(&text).unwrap().0).collect()
}

fn wrong(audit: &Audit) -> String {
    verify(&audit.logs().unwrap().reader(1), 1, &audit.mark(Trail::Checkpoints).into_iter().collect::<Vec<_>>(), false)
        .wrong
}

#[tokio::test]
async fn a_full_trail_displaces_no_event_of_another() {
    let root = DataPath::root(&Config { storage: StorageKind::Memory, ..Config::default() });
    let audit = Audit::open(root, 1).unwrap();
    audit.set_tenants(100);
    let others = [Trail::Cluster, Trail::Users, Trail::Tenant(2)];
    others.into_iter().for_each(|trail| audit.record(trail, event("kept")));
    for trail in [TENANT, Trail::Anonymous] {
        (0..1000).for_each(|_| audit.record(trail, event(&"x".repeat(1000))));
        audit.flush().await;
        let kept = lines(&audit, trail);
        assert!(kept.len() < 500 && kept.last().unwrap().number == 1000, "{} lines", kept.len());
    }
    assert_eq!(others.map(|trail| lines(&audit, trail).len()), [1, 1, 1]);
    assert_eq!(wrong(&audit), "");
}

#[tokio::test]
async fn checkpoints_reveal_a_deleted_trail_and_peers_reveal_deleted_checkpoints() {
    let dir = tempfile::tempdir().unwrap();
    let audit = Audit::open(dir.path().into(), 1).unwrap();
    audit.record(TENANT, event("put"));
    audit.flush().await;
    assert_eq!(wrong(&audit), "");
    fs::remove_file(dir.path().join("audit").join(TENANT.file_name(1))).unwrap();
    assert_eq!(wrong(&audit), "trail tenant-1: the log ends at line 0, but a checkpoint recorded line 1");
    fs::remove_file(dir.path().join("audit").join(Trail::Checkpoints.file_name(1))).unwrap();
    assert_eq!(wrong(&audit), "trail checkpoints: the log ends at line 0, but other nodes recorded line 1");
}

#[tokio::test]
async fn events_that_cannot_be_written_are_counted_in_the_next_line() {
    let dir = tempfile::tempdir().unwrap();
    let audit = Audit::open(dir.path().into(), 1).unwrap();
    let record = async |does: &str| {
        audit.record(TENANT, event(does));
        audit.flush().await;
    };
    record("before").await;
    let (directory, moved) = (dir.path().join("audit"), dir.path().join("moved"));
    fs::rename(&directory, &moved).unwrap();
    record("lost").await;
    record("lost too").await;
    fs::rename(&moved, &directory).unwrap();
    record("after").await;

    let kept: Vec<_> = lines(&audit, TENANT).into_iter().map(|line| (line.event.does, line.lost)).collect();
    assert_eq!(kept, [("before".to_owned(), 0), ("after".to_owned(), 2)]);
    let verdict = verify(&audit.logs().unwrap().reader(1), 1, &[], false);
    assert_eq!((verdict.wrong.as_str(), verdict.dropped_events), ("", 2));
}

#[tokio::test]
async fn an_intent_is_on_disk_before_its_change_starts_unless_the_caller_is_told() {
    let dir = tempfile::tempdir().unwrap();
    let audit = Audit::open(dir.path().into(), 1).unwrap();
    let (change, is_written) = audit.begin_change(event("SaveUser")).await;
    assert!(is_written && lines(&audit, Trail::Cluster).len() == 1);
    change.finish(None).await;
    let [intent, result] = &lines(&audit, Trail::Cluster)[..] else { panic!("a change has two lines") };
    assert_eq!([&intent.event.outcome, &result.event.outcome], ["asked", "ok"]);
    assert!(!intent.event.change_id.is_empty() && intent.event.change_id == result.event.change_id);

    // The trail's file is open, so only the next one cannot be created.
    let full = Event { keys: vec!["k".repeat(16 << 20)], ..event("fills the file") };
    assert!(audit.record_durably(full).await);
    fs::rename(dir.path().join("audit"), dir.path().join("moved")).unwrap();
    assert!(!audit.begin_change(event("SaveUser")).await.1);
}

#[test]
fn a_copy_takes_whole_lines_at_the_right_offset_and_follows_rotation() {
    let dir = tempfile::tempdir().unwrap();
    let logs = StoredLogs::new(dir.path().into(), 1);
    let name = TENANT.file_name(1);
    logs.prepare(2, &[]).unwrap();
    logs.append(2, &name, 0, b"one\ntwo\ntorn").unwrap();
    assert!(logs.append(2, &name, 0, b"one\n").is_err() && logs.append(2, "../identity", 0, b"").is_err());
    assert_eq!(logs.read(2, &name, 4).unwrap(), b"two\n");
    assert!(logs.copies().is_empty(), "the copy has no manifest yet");
    let listed = logs.list(2).unwrap();
    assert_eq!(logs.prepare(2, &listed).unwrap(), listed);
    assert_eq!(logs.prepare(2, &[]).unwrap(), listed, "the original was deleted");
    let rotated = (2..).map(|first_line| AuditFile { name: TENANT.file_name(first_line), bytes: 1 });
    assert!(logs.prepare(2, &rotated.take(files::FILES).collect::<Vec<_>>()).unwrap().is_empty());
}
