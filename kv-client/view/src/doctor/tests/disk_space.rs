//! When a disk that fills up is told, and how.

use super::*;

#[test]
fn a_disk_is_a_problem_only_once_its_node_is_about_to_act() {
    let mut facts = healthy();
    status(&mut facts, 1).disk_free_bytes = 9 * GIB;
    assert_eq!(names(&facts), ["note disk-low node 1"]);
    assert!(!has_problems(&diagnose(&facts)), "36 times what the node needs is free");
    status(&mut facts, 1).disk_free_bytes = GIB / 2;
    assert_eq!(names(&facts), ["note disk-low node 1"]);
    status(&mut facts, 1).disk_free_bytes = GIB / 2 - 1;
    assert_eq!(names(&facts), ["warning disk-low node 1"]);
    let (what, commands) = text(&facts, "disk-low");
    assert_eq!(
        what,
        "node 1 (127.0.0.1:7001) will soon refuse writes for lack of disk space: 512.0 MiB of 100.0 GiB free in \
         /data/1; writes need 256.0 MiB"
    );
    assert_eq!(commands, ["df -h /data/1", "scripts/cluster add-node", "kvctl node drain 1"]);
}

#[test]
fn a_small_disk_is_judged_by_the_space_its_node_needs_not_by_percentage() {
    let mut facts = healthy();
    status(&mut facts, 1).disk_total_bytes = GIB;
    status(&mut facts, 1).disk_free_bytes = GIB / 3;
    assert_eq!(
        names(&facts),
        ["warning disk-low node 1"],
        "a third of it is free, and the node stops at a quarter GiB"
    );
    status(&mut facts, 1).disk_free_min_bytes = 0;
    assert_eq!(names(&facts), [""; 0], "a node without a limit refuses nothing");
}
