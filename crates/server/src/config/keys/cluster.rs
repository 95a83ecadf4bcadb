//! The settings that place a node in its cluster: `node`, `cluster` and `listen`.

use super::{Key, Kind};

pub(super) const KEYS: &[Key] = &[
    Key {
        name: "node.id",
        kind: Kind::Integer { min: 1, max: 65_535 },
        default: None,
        about: "Number of this node. Unique in the cluster, and never used again after the node was removed. A node \
                that joins a cluster (cluster.join) is given one.",
    },
    Key {
        name: "node.data_dir",
        kind: Kind::Text,
        default: None,
        about: "Directory of the node's database. It belongs to one node of one cluster, and only one process can use \
                it at a time.",
    },
    Key {
        name: "node.host",
        kind: Kind::Text,
        default: Some(""),
        about: "Name or IP address under which clients and other nodes reach this machine, without a port. With it, the node \
                listens on all addresses of the machine, and tells others this name. Empty: it can only be reached from \
                this machine, unless listen.client and listen.peer say otherwise.",
    },
    Key {
        name: "node.client_address",
        kind: Kind::Address,
        default: Some(""),
        about: "Address that the cluster gives to clients for this node, if it isn't the one in listen.client: behind a \
                proxy or port forwarding, for example. Empty: the same as listen.client.",
    },
    Key {
        name: "node.peer_address",
        kind: Kind::Address,
        default: Some(""),
        about: "Address that the cluster gives to other nodes for this node, if it isn't the one in listen.peer. Empty: \
                the same as listen.peer.",
    },
    Key {
        name: "node.kafka_address",
        kind: Kind::Address,
        default: Some(""),
        about: "Address that the cluster gives to Kafka clients that came through listen.kafka, if it isn't the one in \
                listen.kafka: that of a load balancer for this node, for example. Empty: the same as listen.kafka.",
    },
    Key {
        name: "node.zone",
        kind: Kind::Text,
        default: Some(""),
        about: "Name of the rack, room or availability zone that this node is in, up to 63 bytes. The replicas of a \
                partition are spread over as many zones as there are.",
    },
    Key {
        name: "cluster.name",
        kind: Kind::Text,
        default: Some("quorate"),
        about: "Name of the cluster, up to 64 bytes. Nodes and data directories of another cluster are refused.",
    },
    Key {
        name: "cluster.voters",
        kind: Kind::Voters,
        default: None,
        about: "The nodes that found the cluster, each as NODE_ID=host:port with the address of its peer listener. \
                The list must be the same on all of them. Use three or five nodes, or one for a cluster of a single \
                node. Leave it out on nodes that join a cluster (cluster.join).",
    },
    Key {
        name: "cluster.join",
        kind: Kind::Text,
        default: Some(""),
        about: "Join an existing cluster: host:port of the peer listener of one or more of its nodes, separated by \
                commas. Replaces cluster.voters. Leave it in place after the node has joined.",
    },
    Key {
        name: "cluster.found",
        kind: Kind::Choice(&["false", "true"]),
        default: Some("false"),
        about: "Bootstrap a secured cluster with this node alone, also on loopback; other nodes join it. Short for \
                node.id=1, this node as the only one in cluster.voters, and admin.key in node.data_dir as \
                cluster.admin_key_file. Once other nodes have joined, set cluster.join instead: a node that has lost \
                its disk would otherwise bootstrap a second cluster.",
    },
    Key {
        name: "cluster.admin_key_file",
        kind: Kind::Text,
        default: Some(""),
        about: "File with the API key of the first administrator, with which a new cluster is secured from its first \
                connection. All nodes in cluster.voters need the same key; a single one creates the file. An existing \
                cluster isn't changed. Empty: a single node that other machines can reach uses admin.key in \
                node.data_dir.",
    },
    Key {
        name: "cluster.insecure",
        kind: Kind::Choice(&["false", "true"]),
        default: Some("false"),
        about: "Let this node listen beyond loopback while the cluster is open or observed, so that anybody who \
                reaches it can read and delete everything. It turns nothing off in a secured cluster. false: such a \
                node refuses to run.",
    },
    Key {
        name: "cluster.replace_lost_disk",
        kind: Kind::Choice(&["false", "true"]),
        default: Some("false"),
        about: "If the data directory is empty and the cluster knows this node's peer address with another directory, join \
                under a new number, rebuild the lost replicas, and remove the old number. Leave it set afterwards. \
                false: such a node is refused.",
    },
    Key {
        name: "cluster.replace_damaged_disk",
        kind: Kind::Choice(&["false", "true"]),
        default: Some("false"),
        about: "If damage keeps the database from opening, or stopped it in the last run, move it to damaged-N in the data \
                directory and replace it like a lost one. Needs cluster.replace_lost_disk. Partitions with one replica on this \
                node become unavailable. false: such a node ends with CORRUPT_LOG.",
    },
    Key {
        name: "cluster.accept_older_data",
        kind: Kind::Choice(&["false", "true"]),
        default: Some("false"),
        about: "Run on a data directory that other nodes know to be an older copy. Set it on all nodes after all were \
                restored from snapshots, and remove it once they run. The first election of each partition waits for all \
                its replicas, and the newest wins. Messages acknowledged after the newest snapshot are lost.",
    },
    Key {
        name: "cluster.waived_nodes",
        kind: Kind::Text,
        default: Some(""),
        about: "With cluster.accept_older_data: the ids of nodes for which elections don't wait, separated by commas. If such \
                a node returns with newer data, its replicas are rebuilt, and that data is kept as diverged copies.",
    },
    Key {
        name: "cluster.hold_upgrade",
        kind: Kind::Choice(&["false", "true"]),
        default: Some("false"),
        about: "Keep the cluster at its feature level when all nodes run a newer version, so that each can still go back. \
                `quorate cluster finish-upgrade` raises the level. Set it on all nodes; it can stay set for later upgrades.",
    },
    Key {
        name: "cluster.ca_file",
        kind: Kind::Text,
        default: Some(""),
        about: "File with the output of `quorate access ca`; it may be created later. In a closed cluster, \
                cluster.replace_lost_disk needs it and cluster.admin_key_file. With all three, a new node also joins \
                without an invitation.",
    },
    Key {
        name: "cluster.invitation_file",
        kind: Kind::Text,
        default: Some(""),
        about: "File with the invitation to a closed cluster, which `quorate node invite` makes. Only needed until the \
                node has joined (cluster.join).",
    },
    Key {
        name: "cluster.heal_after_ms",
        kind: Kind::Integer { min: 1_000, max: 604_800_000 },
        default: Some("15min"),
        about: "Time after which the replicas of a node that is down are created again on other nodes. The value of \
                the node that leads the metadata group applies.",
    },
    Key {
        name: "listen.client",
        kind: Kind::Address,
        default: Some("127.0.0.1:50051"),
        about: "Address on which this node listens for clients (gRPC, HTTP with JSON, and Kafka's protocol).",
    },
    Key {
        name: "listen.peer",
        kind: Kind::Address,
        default: Some("127.0.0.1:50052"),
        about: "Address on which this node listens for the other nodes of the cluster. Clients must not be able to \
                reach it.",
    },
    Key {
        name: "listen.kafka",
        kind: Kind::Address,
        default: Some(""),
        about: "Further address on which this node listens for Kafka clients only, so that they can be given other \
                addresses than the clients of listen.client. Set it on all nodes. Empty: none.",
    },
    Key {
        name: "listen.metrics",
        kind: Kind::Address,
        default: Some("127.0.0.1:9090"),
        about: "Address on which this node serves /metrics, /livez and /readyz over HTTP. Empty: they aren't served.",
    },
];
