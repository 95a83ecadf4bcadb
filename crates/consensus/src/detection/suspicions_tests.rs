//! Suspicions on node 1 of a three-node cluster.

use std::time::Duration;

use tokio::time::Instant;

use super::suspicions::{Nodes, PeerReport, Suspicions};

const SUSPECT_AFTER: Duration = Duration::from_millis(500);
const STEP: u64 = 50;

/// Node 1, and a clock that moves in steps.
struct Scenario {
    began: Instant,
    now_ms: u64,
    node: Suspicions,
}

/// The report of a node that hears every node except `unheard`.
fn report(unheard: &[u64]) -> PeerReport {
    let unheard: Nodes = unheard.iter().copied().collect();
    PeerReport { suspected: unheard.clone(), unheard }
}

impl Scenario {
    fn begin() -> Self {
        let began = Instant::now();
        let mut node = Suspicions::new(1, SUSPECT_AFTER, began);
        node.set_peers(began, &Nodes::from([2, 3]));
        Self { began, now_ms: 0, node }
    }

    fn now(&self) -> Instant {
        self.began + Duration::from_millis(self.now_ms)
    }

    /// Advances by `ms`. Each node in `heard` sends a heartbeat with its unheard list every 100 ms.
    fn pass(&mut self, ms: u64, heard: &[(u64, &[u64])]) {
        let end = self.now_ms + ms;
        while self.now_ms < end {
            self.now_ms += STEP;
            if self.now_ms.is_multiple_of(100) {
                for (node, unheard) in heard {
                    self.node.heartbeat(self.now(), *node, report(unheard));
                }
            }
            self.node.step(self.now());
        }
    }

    fn down(&self) -> Vec<u64> {
        self.node.down(self.now()).into_iter().collect()
    }

    fn suspected(&self) -> Vec<u64> {
        self.node.report(self.now()).suspected.into_iter().collect()
    }

    fn unheard(&self) -> Vec<u64> {
        self.node.report(self.now()).unheard.into_iter().collect()
    }
}

#[test]
fn a_silent_node_is_down_once_a_second_node_suspects_it() {
    let mut scenario = Scenario::begin();
    scenario.pass(1_000, &[(2, &[]), (3, &[])]);
    assert_eq!(scenario.suspected(), [0_u64; 0]);
    scenario.pass(450, &[(2, &[])]);
    assert_eq!(scenario.suspected(), [0_u64; 0], "one step before the bound");
    scenario.pass(50, &[(2, &[])]);
    assert_eq!((scenario.suspected(), scenario.down()), (vec![3], vec![]), "nobody else has said anything yet");
    scenario.pass(100, &[(2, &[3])]);
    assert_eq!(scenario.down(), [3]);
}

#[test]
fn a_process_that_died_is_down_as_soon_as_another_node_agrees() {
    let mut scenario = Scenario::begin();
    scenario.pass(1_000, &[(2, &[]), (3, &[])]);
    scenario.node.gone(3);
    assert_eq!((scenario.suspected(), scenario.down()), (vec![3], vec![]));
    assert!(scenario.node.heartbeat(scenario.now(), 2, report(&[3])), "that is news");
    assert_eq!(scenario.down(), [3]);
    assert!(!scenario.node.heartbeat(scenario.now(), 2, report(&[3])), "that is not");
}

#[test]
fn a_broken_link_between_two_nodes_marks_neither_as_down() {
    let mut scenario = Scenario::begin();
    // Nodes 1 and 3 don't hear each other. Node 2 hears both, and suspects neither.
    scenario.pass(5_000, &[(2, &[])]);
    assert_eq!((scenario.suspected(), scenario.down()), (vec![3], vec![]));
    // Seen from an uninvolved node, the other two report each other as unheard.
    let mut third = Scenario::begin();
    third.pass(5_000, &[(2, &[3]), (3, &[2])]);
    assert_eq!((third.suspected(), third.down()), (vec![], vec![]));
}

#[test]
fn a_node_that_can_send_but_not_receive_is_down() {
    let mut scenario = Scenario::begin();
    scenario.pass(1_000, &[(2, &[]), (3, &[1, 2])]);
    assert_eq!((scenario.unheard(), scenario.suspected()), (vec![], vec![3]));
    assert_eq!(scenario.down(), [0_u64; 0], "2 hasn't noticed yet");
    scenario.pass(100, &[(2, &[3]), (3, &[1, 2])]);
    assert_eq!(scenario.down(), [3]);
    scenario.pass(100, &[(2, &[]), (3, &[])]);
    assert_eq!((scenario.suspected(), scenario.down()), (vec![], vec![]), "the cut has healed");
}

#[test]
fn a_node_does_not_suspect_a_peer_merely_because_the_peer_suspects_it() {
    let mut scenario = Scenario::begin();
    // Node 3 suspects node 1 only because node 1 reported it as unheard earlier. Node 1 hears it now.
    let suspicious = PeerReport { unheard: Nodes::new(), suspected: Nodes::from([1]) };
    scenario.node.heartbeat(scenario.now(), 3, suspicious);
    assert_eq!(scenario.suspected(), [0_u64; 0]);
}

#[test]
fn a_node_suspects_no_peer_after_its_own_pause() {
    let mut scenario = Scenario::begin();
    scenario.pass(1_000, &[(2, &[]), (3, &[])]);
    scenario.now_ms += 60_000;
    scenario.node.step(scenario.now());
    assert_eq!(scenario.suspected(), [0_u64; 0]);
    scenario.pass(500, &[(2, &[3])]);
    assert_eq!(scenario.down(), [3], "but silence counts from then on");
}

#[test]
fn a_flapping_link_is_suspected_only_while_it_is_silent() {
    let mut scenario = Scenario::begin();
    for _ in 0..5 {
        scenario.pass(600, &[(2, &[])]);
        assert_eq!((scenario.suspected(), scenario.down()), (vec![3], vec![]));
        scenario.pass(100, &[(2, &[]), (3, &[])]);
        assert_eq!(scenario.suspected(), [0_u64; 0]);
    }
}

#[test]
fn reports_from_a_suspected_node_are_ignored() {
    let mut scenario = Scenario::begin();
    scenario.pass(100, &[(2, &[3]), (3, &[])]);
    scenario.pass(600, &[]);
    assert_eq!((scenario.suspected(), scenario.down()), (vec![2, 3], vec![]), "an isolated node declares nobody down");
}

#[test]
fn a_removed_node_is_no_longer_suspected() {
    let mut scenario = Scenario::begin();
    scenario.pass(1_000, &[(2, &[3])]);
    assert_eq!(scenario.down(), [3]);
    scenario.node.set_peers(scenario.now(), &Nodes::from([2]));
    assert_eq!((scenario.suspected(), scenario.down()), (vec![], vec![]));
    assert!(scenario.node.next_silence(scenario.now()).is_some());
}
