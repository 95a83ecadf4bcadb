//! Arbitrary commands for the metadata group.

use quorate_model::access::{AccessMode, ApiKey, Caller, Grant, KeyHash, Pattern, Role};
use quorate_model::meta::catalog::Kind;
use quorate_model::{
    AccessChange, AccessCommand, Applied, AuditedCommand, ClusterMap, Command, KeyName, MachineKind, MetaCommand,
    MetaMachine, NodeCommand, NodeId, NodeInfo, ReplicaCommand, Reply,
};

use super::generator::Generator;
use super::{Group, Run};

const STEPS: usize = 120;
/// Maximum number of times that a step generates new values for its kind of command until one succeeds.
const ATTEMPTS: usize = 4;

/// Applies commands to a new cluster, which starts with up to four nodes and may enforce access control.
pub(super) fn history(run: &mut Run) {
    let mut group = Group::new(MachineKind::Meta);
    let nodes = (1..=run.generator.pick(&[0, 1, 3, 4])).map(register);
    let access = if run.generator.one_in(3) { enforce_access() } else { Vec::new() };
    for command in nodes.chain(access) {
        assert!(matches!(group.apply(&command.encode()), Reply::Meta(Ok(_))), "{command:?}");
    }
    for _ in 0..STEPS {
        let map = group.machine.as_meta().unwrap().cluster_map();
        hint(&mut run.generator, &map);
        if let Some(moved) = complete_move(&map).filter(|_| run.generator.one_in(4)) {
            run.apply(&mut group, &Command::Meta(moved));
        }
        let variant = run.generator.numbers().next() as usize;
        for _ in 0..ATTEMPTS {
            let command = command(&mut run.generator, variant);
            if run.apply(&mut group, &Command::Meta(command)) {
                break;
            }
        }
        let next = group.machine.as_meta().unwrap().cluster_map();
        // Decoding counts the totals and builds the indexes anew, while a difference only updates them.
        assert_eq!(map.with_difference(&next.encode_difference(&map)), ClusterMap::decode(&next.encode()));
    }
}

fn command(g: &mut Generator, variant: usize) -> MetaCommand {
    g.begin_command();
    let audited = |g: &mut Generator, command: &MetaCommand| {
        let audited = AuditedCommand::new(g.value("caller"), g.value("address"), g.value("time_ms"), command);
        if g.one_in(2) { MetaCommand::AuditedCommand(audited) } else { MetaCommand::Attributed(audited, g.value("")) }
    };
    match g.variant(variant) {
        // Arbitrary bytes are rarely a command.
        MetaCommand::AuditedCommand(_) | MetaCommand::Attributed(..) if !g.one_in(4) => {
            let command = g.value("");
            audited(g, &command)
        }
        command if g.one_in(3) => audited(g, &command),
        command => command,
    }
}

/// Tells the generator which values of each field exist in the cluster or are valid, so that more commands succeed.
fn hint(g: &mut Generator, map: &ClusterMap) {
    let topics = || map.topics.values().map(|topic| topic.id.get());
    let documents = [Kind::Topic, Kind::Subscription, Kind::Snapshot, Kind::Schema].map(|kind| map.catalog.all(kind));
    g.hint(&["topic", "Topic", "Change", "Synced"], topics());
    g.hint(&["Finish"], topics().chain([1, 2]));
    g.hint(&["id"], topics().chain([1, 2, 1 << 20]));
    g.hint(&["group"], map.groups().map(|state| state.group.get()));
    g.hint(&["node", "join", "leave", "successor", "store_id"], 0..=4);
    g.hint(&["etag"], map.topics.values().map(|it| it.etag).chain(map.subscriptions.values().map(|it| it.etag)));
    g.hint(&["expected"], documents.into_iter().flatten().map(|(_, document)| document.version));
    g.hint(&["partitions", "replication_factor", "weight", "max_attempts", "level"], [1, 2, 2, 3]);
    g.hint(&["ack_deadline_ms", "max_message_bytes", "maximum_ms", "until_ms"], [1_000]);
    g.hint(&["failure_percent", "window", "min_failures", "max_concurrency"], [1, 2]);
    g.hint(&["probe_interval_ms"], [1_000]);
    g.hint(&["partition"], [0, 0, 1]);
    g.hint(&["window_ms", "DeduplicationWindow"], [1_000, 600_000]);
}

fn register(node: u64) -> MetaCommand {
    let client_address = "a:1".to_owned();
    let peer_address = "a:2".to_owned();
    let zone = String::new();
    let info = NodeInfo { client_address, peer_address, store_id: node, zone, level: 2 };
    MetaCommand::Node(NodeCommand::Register { node: NodeId::new(node), info })
}

fn enforce_access() -> Vec<MetaCommand> {
    let name = KeyName::parse("a").unwrap();
    let caller = Caller::Key(name.clone());
    let grant = Grant { role: Role::Admin, pattern: Pattern::everything() };
    let key = ApiKey { hash: KeyHash::new([0; 32]), created_ms: 0, request_id: String::new() };
    let changes = [
        AccessChange::AddKey { name, key },
        AccessChange::Grant { caller: caller.clone(), grant },
        AccessChange::SetMode(AccessMode::Closed),
    ];
    changes.map(|change| MetaCommand::Access(AccessCommand { by: vec![caller.clone()], change })).into()
}

/// The command that completes a replica move. Its voters are too specific to be generated.
fn complete_move(map: &ClusterMap) -> Option<MetaCommand> {
    let state = map.groups().find(|state| state.moving.is_some())?;
    let mut voters: Vec<_> = state.target().iter().map(|replica| replica.id).collect();
    voters.sort();
    Some(MetaCommand::Replicas(ReplicaCommand::Moved { group: state.group, voters }))
}

/// Uses the result as a node would: formats the rejection, or encodes the cluster map.
pub(super) fn read(machine: &MetaMachine, applied: &Applied) {
    // The state machine checks its invariants by itself only while it is small.
    assert_eq!(machine.check_invariants(), Ok(()));

    if let Reply::Meta(Err(rejected)) = &applied.reply {
        assert!(!rejected.to_string().is_empty());
        rejected.metadata();
    } else {
        let encoded = machine.cluster_map().encode();
        assert_eq!(ClusterMap::decode(&encoded).map(|map| map.encode()), Ok(encoded));
    }
}
