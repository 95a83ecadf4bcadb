//! The turn to stop, which at most one node holds at a time. Without it, two nodes could both learn that the cluster
//! can spare a node, stop together, and leave a partition without a majority.
//!
//! A node first shows that it wants the turn, and then reads what every other node shows. Of two nodes that do this at
//! once, at least one therefore sees the other. The one with the higher id gives way. The list of nodes comes
//! from the newest cluster map, because an older map may lack a node that has just joined.
//!
//! Nothing is stored, and no leader is involved. A turn ends when its time is over, or with its node's process. From
//! then on, that node's missing replicas keep the others from stopping.

use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use quorate_model::{ClusterMap, NodeId};
use quorate_proto::internal::StopTurnState;
use tokio::time::Instant;

use super::cluster::Cluster;
use super::status::status_of;
use crate::platform::deadline::Deadline;
use crate::platform::limits::PEER_CALL_TIMEOUT;

/// How often a node asks whether a node with a higher id has given way.
const GIVE_WAY_POLL: Duration = Duration::from_millis(50);

/// Why a node can't have the turn to stop now.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum TurnRefused {
    #[error("node {0} has the turn to stop")]
    Held(NodeId),
    #[error("node {0} is asking for the turn to stop")]
    Wanted(NodeId),
    #[error("node {0} has replicas, and doesn't answer")]
    Unanswered(NodeId),
    #[error("this node can't confirm that its list of the cluster's nodes is current")]
    StaleMap,
}

/// Whether this node wants or holds the turn to stop.
#[derive(Default)]
pub(crate) struct StopTurn {
    reservation: Mutex<TurnReservation>,
}

#[derive(Default)]
struct TurnReservation {
    /// The number of requests that are trying to get the turn. The metrics listener's limit on connections limits it.
    claims: usize,
    held_until: Option<Instant>,
}

impl StopTurn {
    /// The state that this node shows to the others. A node that is shutting down holds the turn even without a
    /// reservation, because it still answers for replicas that are about to stop.
    pub(crate) fn state(&self, is_draining: bool) -> StopTurnState {
        let reservation = self.reservation.lock();
        if is_draining || reservation.held_until.is_some_and(|until| Instant::now() < until) {
            StopTurnState::Held
        } else if reservation.claims > 0 {
            StopTurnState::Wanted
        } else {
            StopTurnState::Unspecified
        }
    }

    /// Returns a claim once no other node holds or wants the turn. No other node gets the turn while the claim exists.
    pub(crate) async fn claim(&self, cluster: &Cluster, deadline: Deadline) -> Result<TurnClaim<'_>, TurnRefused> {
        let claim = TurnClaim::new(self);
        if self.state(false) == StopTurnState::Held {
            return Ok(claim);
        }

        loop {
            // An older map can't grant the turn, but it still serves to name the node that is in the way.
            let newest = cluster.newest_map(deadline.within(PEER_CALL_TIMEOUT)).await;
            let is_map_newest = newest.is_some();
            let map = newest.unwrap_or_else(|| cluster.map.current());

            let others = states_of_others(cluster, &map).await?;
            match decide(cluster.node, &others, is_map_newest) {
                TurnDecision::Take => return Ok(claim),
                TurnDecision::Refuse(refused) => return Err(refused),
                TurnDecision::WaitFor(node) if deadline.expired() => return Err(TurnRefused::Wanted(node)),
                TurnDecision::WaitFor(_) => tokio::time::sleep(GIVE_WAY_POLL).await,
            }
        }
    }
}

/// Shows the other nodes that this one wants the turn, until it is dropped.
pub(crate) struct TurnClaim<'a> {
    turn: &'a StopTurn,
}

impl<'a> TurnClaim<'a> {
    fn new(turn: &'a StopTurn) -> Self {
        turn.reservation.lock().claims += 1;
        Self { turn }
    }

    /// Holds the turn for `time` from now. An earlier reservation is never shortened, because its caller relies on it.
    pub(crate) fn hold(self, time: Duration) {
        let mut reservation = self.turn.reservation.lock();
        reservation.held_until = reservation.held_until.max(Some(Instant::now() + time));
    }
}

impl Drop for TurnClaim<'_> {
    fn drop(&mut self) {
        self.turn.reservation.lock().claims -= 1;
    }
}

/// Asks every other node for its state. A node without replicas needn't answer, because no majority depends on it.
async fn states_of_others(cluster: &Cluster, map: &ClusterMap) -> Result<Vec<(NodeId, StopTurnState)>, TurnRefused> {
    let others: Vec<NodeId> = map.nodes.keys().copied().filter(|node| *node != cluster.node).collect();
    let mut calls = Vec::new();
    for node in &others {
        calls.push(status_of(cluster, *node));
    }
    let answers = join_all(calls).await;

    let mut states = Vec::new();
    for (node, answer) in others.into_iter().zip(answers) {
        match answer {
            Some(answer) => states.push((node, answer.stop_turn())),
            None if map.replicas_on(node).next().is_some() => return Err(TurnRefused::Unanswered(node)),
            None => {}
        }
    }
    Ok(states)
}

#[derive(Debug, PartialEq, Eq)]
enum TurnDecision {
    Take,
    /// A node with a higher id wants the turn too. Ask again: it either gives way, or has read this node's state before
    /// this node's claim began, and then takes the turn.
    WaitFor(NodeId),
    Refuse(TurnRefused),
}

fn decide(this: NodeId, others: &[(NodeId, StopTurnState)], is_map_newest: bool) -> TurnDecision {
    let lowest = |state: StopTurnState| others.iter().filter(|(_, it)| *it == state).map(|(node, _)| *node).min();
    if let Some(holder) = lowest(StopTurnState::Held) {
        return TurnDecision::Refuse(TurnRefused::Held(holder));
    }

    match lowest(StopTurnState::Wanted) {
        None if is_map_newest => TurnDecision::Take,
        None => TurnDecision::Refuse(TurnRefused::StaleMap),
        Some(rival) if rival < this => TurnDecision::Refuse(TurnRefused::Wanted(rival)),
        Some(rival) => TurnDecision::WaitFor(rival),
    }
}

#[cfg(test)]
mod tests {
    use quorate_proto::internal::StopTurnState::{Held, Unspecified, Wanted};

    use super::*;

    #[test]
    fn the_turn_to_stop_is_refused_if_another_node_holds_it_or_a_node_with_a_lower_id_wants_it() {
        let [first, second, third] = [1, 2, 3].map(NodeId::new);
        let between = |lower, higher| decide(second, &[(first, lower), (third, higher)], true);

        assert_eq!(between(Unspecified, Unspecified), TurnDecision::Take);
        assert_eq!(between(Unspecified, Wanted), TurnDecision::WaitFor(third));
        assert_eq!(between(Wanted, Wanted), TurnDecision::Refuse(TurnRefused::Wanted(first)));
        assert_eq!(between(Wanted, Held), TurnDecision::Refuse(TurnRefused::Held(third)));
    }

    #[test]
    fn the_turn_to_stop_is_refused_with_a_map_that_may_lack_a_new_node() {
        let [first, second] = [1, 2].map(NodeId::new);
        let with_older_map = |state| decide(first, &[(second, state)], false);

        assert_eq!(with_older_map(Unspecified), TurnDecision::Refuse(TurnRefused::StaleMap));
        assert_eq!(with_older_map(Held), TurnDecision::Refuse(TurnRefused::Held(second)));
    }

    #[test]
    fn a_node_shows_that_it_wants_the_turn_to_stop_until_its_last_claim_is_dropped() {
        let turn = StopTurn::default();
        let first = TurnClaim::new(&turn);
        let second = TurnClaim::new(&turn);

        drop(first);
        assert_eq!(turn.state(false), Wanted);
        drop(second);
        assert_eq!(turn.state(false), Unspecified);
    }

    #[tokio::test(start_paused = true)]
    async fn the_turn_ends_with_its_longest_reservation_unless_the_node_is_stopping() {
        let turn = StopTurn::default();
        TurnClaim::new(&turn).hold(Duration::from_secs(60));
        TurnClaim::new(&turn).hold(Duration::from_secs(1));

        tokio::time::advance(Duration::from_secs(59)).await;
        assert_eq!(turn.state(false), Held);
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(turn.state(false), Unspecified);
        assert_eq!(turn.state(true), Held);
    }
}
