//! Findings about nodes that refuse to lead, and about unbalanced leaders.

use super::*;

#[test]
fn a_clock_that_is_off_is_blamed_on_the_node_that_refuses_to_lead() {
    let mut facts = healthy();
    for node in 1..=3 {
        status(&mut facts, node).clock_offset_ms = 900;
    }
    assert_eq!(names(&facts), ["warning clock-off cluster"]);
    status(&mut facts, 2).may_lead = false;
    assert_eq!(names(&facts), ["warning clock-off node 2"]);
}

#[test]
fn a_node_that_may_not_lead_for_another_reason_reports_that_reason() {
    let mut facts = healthy();
    status(&mut facts, 2).may_lead = false;
    status(&mut facts, 2).may_not_lead_reason = "it is shutting down".into();
    assert_eq!(text(&facts, "may-not-lead").0, "node 2 (127.0.0.1:7002) refuses to lead shards: it is shutting down");
    status(&mut facts, 3).may_lead = false;
    status(&mut facts, 3).may_not_lead_reason = "it is shutting down".into();
    assert_eq!(names(&facts), ["warning may-not-lead nodes 2 and 3"]);
}

#[test]
fn leaders_that_stay_on_one_node_are_handed_over_one_by_one() {
    let mut facts = healthy();
    facts.shards = (2..=7).map(|id| shard(id, 1)).collect();
    assert_eq!(names(&facts), [""; 0], "one look does not tell what passes from what stays");
    facts.earlier = facts.shards.clone();
    let (what, commands) = text(&facts, "leaders-uneven");
    assert_eq!(what, "leaders are spread unevenly: node 1 leads 6, node 2 leads 0 and node 3 leads 0");
    assert_eq!(commands, ["kvctl shard transfer-leader 2 --to 2"]);
    status(&mut facts, 3).uptime_seconds = 20;
    assert_eq!(names(&facts), [""; 0], "a node that has just started gets its share by itself");
    status(&mut facts, 3).uptime_seconds = 3600;
    facts.earlier = healthy().shards;
    assert_eq!(names(&facts), [""; 0], "they have moved just now");
}

#[test]
fn uneven_leaders_are_left_to_the_balancer_unless_it_is_paused() {
    let mut facts = healthy();
    facts.shards = (2..=7).map(|id| shard(id, 1)).collect();
    facts.earlier = facts.shards.clone();
    facts.balance = Some(GetBalanceResponse::default());
    assert_eq!(names(&facts), [""; 0]);
    facts.balance = Some(GetBalanceResponse { paused: true, ..Default::default() });
    assert_eq!(names(&facts), ["note balance-paused cluster"]);
    assert_eq!(text(&facts, "balance-paused").1, ["kvctl balance resume"]);
}
