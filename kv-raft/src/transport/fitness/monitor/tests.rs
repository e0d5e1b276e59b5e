use super::*;

const TICK: Duration = Duration::from_millis(100);
const FAST: Duration = Duration::from_millis(2);

fn seconds(seconds: f64) -> Duration {
    Duration::from_secs_f64(seconds)
}

/// A node with fast, connected peers, whose state a test changes between runs.
struct Node {
    monitor: Monitor,
    disk: SyncSample,
    hangs: bool,
    peers: Vec<PeerSample>,
    verdict: Verdict,
}

impl Node {
    fn starting(peers: u64) -> Self {
        let peer = |node| PeerSample {
            node: NodeId(node),
            has_inbound: true,
            has_outbound: true,
            is_congested: false,
            round_trip: Duration::ZERO,
            sync_time: FAST,
        };
        Self {
            monitor: Monitor::new(Timing::default()),
            disk: SyncSample { in_progress: Duration::ZERO, estimate: FAST, median: FAST },
            hangs: false,
            peers: (1..=peers).map(peer).collect(),
            verdict: Verdict::default(),
        }
    }

    fn running(peers: u64) -> Self {
        let mut node = Self::starting(peers);
        assert_eq!((node.run(1.0), &node.verdict), (None, &Verdict::default()));
        node
    }

    fn sample_after(&mut self, elapsed: Duration) -> Option<UnfitCause> {
        if self.hangs {
            self.disk.in_progress += elapsed;
            self.disk.estimate = self.disk.estimate.max(self.disk.in_progress);
        }
        self.verdict = self.monitor.observe(elapsed, self.disk, &self.peers);
        self.verdict.report.unfitness.map(|unfitness| unfitness.cause())
    }

    /// Returns the cause at the end of this many seconds.
    fn run(&mut self, time: f64) -> Option<UnfitCause> {
        (0..(seconds(time) + TICK / 2).as_millis() / TICK.as_millis()).fold(None, |_, _| self.sample_after(TICK))
    }

    fn set_sync_time(&mut self, sync_time: Duration) {
        self.hangs = false;
        self.disk = SyncSample { in_progress: Duration::ZERO, estimate: sync_time, median: sync_time };
    }

    fn set_peers(&mut self, change: impl Fn(&mut PeerSample)) {
        self.peers.iter_mut().for_each(change);
    }

    /// Hangs the disk until the node is unfit, and returns the seconds of probation that follow.
    fn hang_and_recover(&mut self) -> u64 {
        self.hangs = true;
        assert_eq!(self.run(4.0), Some(UnfitCause::HungDisk));
        self.set_sync_time(FAST);
        assert_eq!(self.sample_after(TICK), None);
        self.verdict.report.probation_ms / 1000
    }
}

#[test]
fn a_disk_is_hung_after_three_seconds_until_a_sync_is_fast_again() {
    let mut node = Node::running(2);
    node.hangs = true;
    assert_eq!((node.run(2.9), node.run(0.1)), (None, Some(UnfitCause::HungDisk)));
    node.run(1.0);
    let expected = Unfitness { cause: UnfitCause::HungDisk.into(), duration_ms: 1000, sync_ms: 4000 };
    assert_eq!(node.verdict.report, FitnessReport { unfitness: Some(expected), probation_ms: 0 });

    (node.hangs, node.disk.in_progress) = (false, Duration::ZERO);
    assert_eq!((node.run(10.0), node.verdict.wants_probes), (Some(UnfitCause::HungDisk), true));
    node.set_sync_time(FAST);
    assert_eq!((node.run(0.1), node.verdict.report.probation_ms), (None, 60_000));
    node.run(60.0);
    assert_eq!(node.verdict, Verdict::default());
}

#[test]
fn uniformly_slow_or_hung_disks_are_fit_and_are_not_probed() {
    let mut node = Node::running(2);
    node.set_sync_time(seconds(2.0));
    node.set_peers(|peer| peer.sync_time = seconds(1.5));
    assert_eq!((node.run(120.0), node.verdict.wants_probes), (None, false));

    let mut node = Node::running(2);
    node.hangs = true;
    for _ in 0..600 {
        // The idle peers begin their probes this much later.
        let probing = node.disk.in_progress.saturating_sub(seconds(1.5));
        node.set_peers(|peer| peer.sync_time = probing.max(FAST));
        assert_eq!(node.sample_after(TICK), None);
    }
}

#[test]
fn a_disk_is_compared_with_half_of_the_live_peers() {
    let cause = |peers: &[Option<u64>]| {
        let mut node = Node::running(peers.len() as u64);
        for (peer, seconds) in node.peers.iter_mut().zip(peers) {
            (peer.has_inbound, peer.has_outbound) = (seconds.is_some(), seconds.is_some());
            peer.sync_time = Duration::from_secs(seconds.unwrap_or(0));
        }
        node.hangs = true;
        node.run(5.0)
    };
    assert_eq!(cause(&[Some(0), Some(5)]), Some(UnfitCause::HungDisk));
    assert_eq!(cause(&[Some(0), Some(5), Some(5)]), None);
    assert_eq!([cause(&[None, Some(5)]), cause(&[None, None]), cause(&[])], [None; 3]);
}

#[test]
fn an_idle_node_probes_its_disk_while_it_or_a_peer_is_an_outlier() {
    let wants_probes = |own, peer| {
        let mut node = Node::running(4);
        node.set_sync_time(seconds(own));
        node.peers[0].sync_time = seconds(peer);
        node.run(0.1);
        node.verdict.wants_probes
    };
    assert!(wants_probes(0.3, 0.002) && wants_probes(0.002, 0.3));
    assert!(!wants_probes(0.2, 0.002) && !wants_probes(0.002, 0.2));
}

#[test]
fn a_stalled_process_does_not_find_itself_unfit() {
    let mut node = Node::running(2);
    node.hangs = true;
    node.set_peers(|peer| peer.has_inbound = false);
    assert_eq!([(); 3].map(|()| node.sample_after(seconds(60.0))), [None; 3]);
    assert!(node.verdict.one_way.is_empty());
}

#[test]
fn a_disk_is_slow_after_thirty_seconds_despite_brief_interruptions() {
    let mut node = Node::running(2);
    node.set_sync_time(seconds(0.5));
    assert_eq!(node.run(29.0), None);
    node.set_peers(|peer| peer.sync_time = seconds(0.1));
    assert_eq!(node.run(1.0), None);
    node.set_peers(|peer| peer.sync_time = FAST);
    assert_eq!((node.run(1.9), node.run(0.1)), (None, Some(UnfitCause::SlowDisk)));
    node.set_sync_time(FAST);
    assert_eq!((node.run(5.0), node.run(0.1)), (Some(UnfitCause::SlowDisk), None));
}

#[test]
fn a_node_is_cut_off_if_most_peers_are_heard_on_one_link_only() {
    for (cause, has_inbound) in [(UnfitCause::NoInboundLinks, false), (UnfitCause::NoOutboundLinks, true)] {
        let mut node = Node::running(2);
        node.set_peers(|peer| (peer.has_inbound, peer.has_outbound) = (has_inbound, !has_inbound));
        assert_eq!((node.run(0.9), node.verdict.one_way.len()), (None, 0), "a link may take that long to reconnect");
        assert_eq!((node.run(0.1), node.verdict.one_way.len()), (None, 2));
        assert_eq!(node.run(3.0), Some(cause));

        let peer = node.peers[0];
        node.peers[0] = PeerSample { has_inbound: false, has_outbound: false, ..peer };
        assert_eq!(node.run(0.5), Some(cause), "one peer has stalled briefly");
        node.set_peers(|peer| (peer.has_inbound, peer.has_outbound) = (true, true));
        assert_eq!((node.run(0.1), node.verdict.report.probation_ms, node.verdict.one_way.len()), (None, 60_000, 0));
    }
}

#[test]
fn one_broken_link_a_partition_congestion_and_distance_leave_a_node_fit() {
    let after = |time, change: fn(&mut PeerSample)| {
        let mut node = Node::running(2);
        node.set_peers(change);
        (node.run(time), node.verdict.one_way.len())
    };
    assert_eq!(after(60.0, |peer| peer.has_outbound = peer.node != NodeId(1)), (None, 1));
    assert_eq!(after(60.0, |peer| (peer.has_inbound, peer.has_outbound) = (peer.node == NodeId(1), false)), (None, 1));
    assert_eq!(after(60.0, |peer| (peer.has_inbound, peer.has_outbound) = (false, false)), (None, 0));
    assert_eq!(after(60.0, |peer| (peer.has_inbound, peer.is_congested) = (false, true)), (None, 0));
    assert_eq!(after(2.0, |peer| (peer.has_inbound, peer.round_trip) = (false, seconds(0.3))), (None, 0));
}

#[test]
fn a_starting_node_waits_longer_for_inbound_links_and_serves_no_probation() {
    let mut node = Node::starting(2);
    node.set_peers(|peer| peer.has_inbound = false);
    assert_eq!((node.run(9.9), node.run(0.1)), (None, Some(UnfitCause::NoInboundLinks)));
    node.set_peers(|peer| peer.has_inbound = true);
    node.run(0.1);
    assert_eq!(node.verdict, Verdict::default());
}

#[test]
fn probation_doubles_with_each_relapse_after_it_up_to_a_limit() {
    let mut node = Node::running(2);
    let probation_after = |fit_seconds| {
        node.sample_after(Duration::from_secs(fit_seconds));
        node.hang_and_recover()
    };
    let fit_seconds = [0, 50, 50, 60, 120, 240, 480, 960, 960 + 1800];
    assert_eq!(fit_seconds.map(probation_after), [60, 60, 60, 120, 240, 480, 960, 960, 60]);
}

#[test]
fn the_busy_replicas_of_one_shard_are_not_compared_with_idle_nodes() {
    let mut node = Node::running(4);
    for peer in &mut node.peers[..2] {
        peer.sync_time = seconds(2.0);
    }
    node.set_sync_time(seconds(2.0));
    assert_eq!(node.run(60.0), None);
    node.hangs = true;
    assert_eq!((node.run(19.0), node.run(2.0)), (None, Some(UnfitCause::HungDisk)));
}

#[test]
fn a_minority_of_disks_that_hang_together_is_detected() {
    let samples_until_hung = |peers, hung_peers: usize| {
        let mut node = Node::running(peers);
        node.hangs = true;
        (1..=600).find(|_| {
            let hang = node.disk.in_progress + TICK;
            for peer in &mut node.peers[..hung_peers] {
                peer.sync_time = hang;
            }
            node.sample_after(TICK) == Some(UnfitCause::HungDisk)
        })
    };
    assert_eq!([samples_until_hung(4, 1), samples_until_hung(6, 2)], [Some(30), Some(120)]);
}

#[test]
fn a_brief_cut_starts_probation_but_links_that_reconnect_do_not() {
    let probation_ms = |was_partitioned: bool, cut_seconds: f64| {
        let mut node = Node::running(2);
        node.set_peers(|peer| (peer.has_inbound, peer.has_outbound) = (false, !was_partitioned));
        node.run(0.1);
        node.set_peers(|peer| peer.has_outbound = true);
        assert_eq!(node.run(cut_seconds), None);
        node.set_peers(|peer| peer.has_inbound = true);
        assert_eq!(node.run(0.1), None);
        node.verdict.report.probation_ms
    };
    assert_eq!([probation_ms(false, 2.0), probation_ms(false, 0.5), probation_ms(true, 2.0)], [60_000, 0, 0]);
}
