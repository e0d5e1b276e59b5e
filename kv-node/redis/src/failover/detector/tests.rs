//! Histories as node 1 sees them. A round has a letter for each node from 1 on: `a` available, `u` unavailable,
//! `r` reachable, `l` slow, `s` silent, `-` silent for long. An event is `ROUND:FAILED>PRIMARY` or `ROUND:+JOINED`.

use super::*;

fn observations(round: &str) -> Observations {
    let observe = |(port, letter): (u16, char)| {
        let address = Address { host: "host".to_owned(), port };
        let observation = match letter {
            'a' => Observation::Available(address),
            'u' => Observation::Unavailable(address),
            'r' => Observation::Reachable,
            'l' => Observation::Slow,
            's' => Observation::Silent,
            _ => return None,
        };
        Some((u64::from(port), observation))
    };
    (1..).zip(round.chars()).filter_map(observe).collect()
}

/// `aas*4` stands for four such rounds.
fn play(detector: &mut Detector, history: &str) -> String {
    let rounds = history.split(' ').flat_map(|word| {
        let (round, count) = word.split_once('*').unwrap_or((word, "1"));
        std::iter::repeat_n(round, count.parse().unwrap())
    });
    let mut shown = Vec::new();
    for (number, round) in (1..).zip(rounds) {
        let observations = observations(round);
        let peer = choose_peer(1, None, &observations);
        shown.extend(detector.observe(1, &observations, peer.as_ref()).into_iter().map(|event| match event {
            Event::Failed { address, primary } => {
                format!("{number}:{}>{}", address.map_or(0, |address| address.port), primary.port)
            }
            Event::Moved { .. } => unreachable!("the detector does not know the replies"),
            Event::Joined { node, .. } => format!("{number}:+{node}"),
        }));
    }
    shown.join(" ")
}

fn events(history: &str) -> String {
    play(&mut Detector::default(), history)
}

#[test]
fn a_failed_peer_is_announced_once() {
    assert_eq!(events("aaa aar*2 aas*40 aa-*40"), "7:3>2");
    assert_eq!(events("aaa aa-*40"), "5:3>2");
    assert_eq!(events("aaa aau*40"), "5:3>2");
}

#[test]
fn a_drained_peer_is_announced_again_when_it_stops() {
    assert_eq!(events("aaa aau*4 aar aau*4 aas*9"), "5:3>2 14:3>2");
}

#[test]
fn brief_stalls_and_slow_peers_cause_no_events() {
    assert_eq!(events("aaa aas*3 aaa aas*3 aar aas*3 aaa aau*3 aaa uss*3 aaa arr*40 all*40"), "");
}

#[test]
fn a_peer_that_never_reported_an_address_is_announced_but_not_named() {
    assert_eq!(events("aas*9"), "4:0>2");
    assert_eq!(events("arr ars*9"), "5:0>1");
    assert_eq!(events("arr urr*9"), "");
}

#[test]
fn an_unavailable_node_follows_the_failures_of_the_peers_that_it_names() {
    assert_eq!(events("aaaa uaaa*4 usaa*4 ussa*4 usss*9"), "5:1>2 9:2>3 13:3>4");
    assert_eq!(events("aaa uaa*4 aaa uaa*4"), "5:1>2 10:1>2");
}

#[test]
fn a_peer_that_returns_causes_no_switch_until_it_fails_again() {
    assert_eq!(events("aaa aas*4 aau*9 aaa aas*4"), "5:3>2 15:+3 19:3>2");
    assert_eq!(events("aaa aa-*9 aau*9 aaa aau*4"), "5:3>2 20:+3 24:3>2");
    // It may have been available between two polls.
    assert_eq!(events("aaa aas*4 aar aas*4"), "5:3>2 10:3>2");
}

#[test]
fn a_node_that_is_cut_off_announces_nothing_even_when_it_returns() {
    assert_eq!(events("aaa uss*40 u--*40 aa- aaa*9"), "");
}

#[test]
fn a_failure_is_announced_once_some_node_is_available() {
    assert_eq!(events("aaa uuu*9 aaa"), "");
    assert_eq!(events("aaa uus*9 uu-*9 aa-*9"), "23:3>2");
}

#[test]
fn a_stopping_node_is_announced_once() {
    let mut detector = Detector::default();
    assert_eq!(play(&mut detector, "aaa"), "");
    assert!(detector.leave(1) && !detector.leave(1));
    assert_eq!(play(&mut detector, "uaa*9"), "");
}

#[test]
fn removed_nodes_are_forgotten() {
    let mut detector = Detector::default();
    play(&mut detector, "aaa a--*4");
    assert_eq!(detector.0.len(), 1);
}

#[test]
fn a_node_names_its_next_available_peer_and_never_itself() {
    let named = |own, round| choose_peer(own, None, &observations(round)).map(|peer| peer.node);
    assert_eq!([1, 2, 3, 4].map(|own| named(own, "auau")), [3, 3, 1, 1].map(Some));
    assert_eq!(named(1, "aurls"), None);
}

#[test]
fn a_node_keeps_its_primary_until_that_fails() {
    let mut named = None;
    let history = ["aaa", "ala", "asa", "aaa", "aal", "aar", "aua"].map(|round| {
        named = choose_peer(1, named.as_ref(), &observations(round));
        named.as_ref().map(|peer| peer.node)
    });
    assert_eq!(history, [2, 2, 3, 3, 3, 2, 3].map(Some));
}
