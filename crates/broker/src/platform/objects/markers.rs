//! Markers, by which a node finds out whether the others use the same store and the same key.
//!
//! Each node keeps an empty object `ROOT/markers/NODE.KEY` for each of its master keys, or `NODE.none` if it has no
//! key. A node on which the shared file system isn't mounted sees only its own markers.

use std::collections::BTreeSet;

use bytes::Bytes;
use quorate_model::{ClusterMap, NodeId};

use super::Store;
use crate::platform::error::ApiError;

const NO_KEY: &str = "none";

/// The markers in a store: each a node and the id of one of its keys.
pub(crate) struct Markers(BTreeSet<(NodeId, String)>);

impl Markers {
    /// Whether any marker belongs to a node that isn't in the cluster map.
    pub(crate) fn has_others_than(&self, map: &ClusterMap) -> bool {
        self.0.iter().any(|(node, _)| !map.nodes.contains_key(node))
    }
}

impl Store {
    /// Lists all markers, after adding and deleting this node's so that they match its keys.
    pub(crate) async fn update_markers(&self, root: &str, node: NodeId) -> Result<Markers, ApiError> {
        let listed = self.list(&format!("{root}/markers")).await?;
        let parse = |name: &str| {
            let (node, key) = name.rsplit('/').next()?.split_once('.')?;
            Some((NodeId::new(node.parse().ok()?), key.to_owned()))
        };
        let (present, mut all): (BTreeSet<_>, BTreeSet<_>) =
            listed.iter().filter_map(|object| parse(&object.name)).partition(|(owner, _)| *owner == node);
        let own: BTreeSet<_> = self.key_ids().into_iter().map(|key| (node, key)).collect();
        for (_, missing_key) in own.difference(&present) {
            self.put(&marker(root, node, missing_key), Bytes::new()).await?;
        }
        for (_, outdated_key) in present.difference(&own) {
            self.delete(&marker(root, node, outdated_key)).await?;
        }
        all.extend(own);
        Ok(Markers(all))
    }

    /// Deletes the markers of nodes that have left the cluster. `map` must be newer than the listing of the markers, or
    /// a node that has just joined would be taken for one that has left.
    pub(crate) async fn prune_markers(&self, root: &str, markers: &Markers, map: &ClusterMap) -> Result<(), ApiError> {
        for (node, key) in markers.0.iter().filter(|(node, _)| !map.nodes.contains_key(node)) {
            self.delete(&marker(root, *node, key)).await?;
        }
        Ok(())
    }

    /// Says why fewer than `needed` nodes could read an object that this node stores; `None` if enough could.
    pub(crate) fn disagreement(&self, Markers(markers): &Markers, map: &ClusterMap, needed: usize) -> Option<String> {
        let current = self.key_ids().swap_remove(0);
        let nodes = map.nodes.len();
        let section = self.content.section();
        let of_members = || markers.iter().filter(|(node, _)| map.nodes.contains_key(node));
        let sharing = of_members().map(|(node, _)| node).collect::<BTreeSet<_>>().len();
        let agreeing = of_members().filter(|(_, key)| *key == current).count();
        if sharing < needed {
            Some(format!(
                "only {sharing} of {nodes} nodes use this node's {section}.store: mount its share, or set the same \
                 store on all nodes"
            ))
        } else if agreeing < needed {
            let own =
                if current == NO_KEY { format!("no {section}.key_file") } else { format!("master key {current}") };
            Some(format!("only {agreeing} of {nodes} nodes have {own}: give all nodes the same {section}.key_file"))
        } else {
            None
        }
    }

    /// The ids of this node's keys, the current one first.
    pub(crate) fn key_ids(&self) -> Vec<String> {
        match self.keys() {
            Some(file) => file.keys().iter().map(|key| key.id().to_string()).collect(),
            None => vec![NO_KEY.to_owned()],
        }
    }
}

fn marker(root: &str, node: NodeId, key: &str) -> String {
    format!("{root}/markers/{}.{key}", node.get())
}
