//! The table of all settings. The loader, the check for unknown keys, the configuration template and `quorate server
//! check` all use it, so they always agree.

mod key;

pub use self::key::{Key, Kind};

/// The value of a setting that gets its share of `limits.memory_bytes`.
pub(super) const AUTO: &str = "auto";

/// The prefix of the environment variables for settings.
pub(super) const VARIABLE_PREFIX: &str = "QUORATE_";

const MIB: u64 = 1 << 20;

/// All settings, in the order in which the default file shows them.
pub const KEYS: &[Key] = &[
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
        about: "Found a new cluster with this node alone, which is closed from the start; other nodes join it. Replaces node.id \
                and cluster.voters. The first administrator's key is written to admin.key in node.data_dir, and the certificate \
                that clients have to trust to ca.pem. Once other nodes have joined, set cluster.join instead: a node that has \
                lost its disk would otherwise found a second cluster.",
    },
    Key {
        name: "cluster.admin_key_file",
        kind: Kind::Text,
        default: Some(""),
        about: "File with the API key of the first administrator. A new cluster whose founding nodes (cluster.voters) all have the \
                same key is closed before it serves the first client. Clusters that have topics, or were closed before, aren't \
                changed. Empty: a new cluster is open, unless cluster.found is set.",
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
                restored from snapshots, and remove it once they run. Acknowledged messages may be lost.",
    },
    Key {
        name: "cluster.ca_file",
        kind: Kind::Text,
        default: Some(""),
        about: "File with the output of `quorate access ca`; it may be created later. In a closed cluster, \
                cluster.replace_lost_disk needs it and cluster.admin_key_file.",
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
        about: "Address on which this node listens for clients (gRPC, and HTTP with JSON).",
    },
    Key {
        name: "listen.peer",
        kind: Kind::Address,
        default: Some("127.0.0.1:50052"),
        about: "Address on which this node listens for the other nodes of the cluster. Clients must not be able to \
                reach it.",
    },
    Key {
        name: "listen.metrics",
        kind: Kind::Address,
        default: Some("127.0.0.1:9090"),
        about: "Address on which this node serves /metrics, /livez and /readyz over HTTP. Empty: they aren't served.",
    },
    Key {
        name: "tls.certificate_file",
        kind: Kind::Text,
        default: Some(""),
        about: "File with the certificate that this node shows to clients, in PEM format, followed by those of \
                intermediate authorities. With it, listen.client takes TLS connections beside plain ones. A new \
                certificate is in use within seconds after the file was replaced. Empty: no TLS.",
    },
    Key {
        name: "tls.key_file",
        kind: Kind::Text,
        default: Some(""),
        about: "File with the private key of tls.certificate_file, in PEM format and without a password.",
    },
    Key {
        name: "tls.client_ca_file",
        kind: Kind::Text,
        default: Some(""),
        about: "File with the certificate authorities of clients, in PEM format. Callers can then prove themselves with a \
                certificate instead of an API key. A replaced file is in use within seconds. Empty: client \
                certificates are not accepted.",
    },
    Key {
        name: "jwt.keys_file",
        kind: Kind::Text,
        default: Some(""),
        about: "File with the public keys of an identity provider: a JSON Web Key Set (JWKS), or one key in PEM format. \
                Callers can then prove themselves with its tokens (JWT) instead of an API key. New keys are in use \
                within seconds after the file was replaced. Empty: no tokens are accepted.",
    },
    Key {
        name: "jwt.keys_url",
        kind: Kind::Text,
        default: Some(""),
        about: "https URL of the identity provider's public keys (JWKS), instead of jwt.keys_file. They are fetched every 15 \
                minutes, and before a token with an unknown key is refused. If that fails, the last keys stay.",
    },
    Key {
        name: "jwt.issuer",
        kind: Kind::Text,
        default: Some(""),
        about: "Issuer that tokens must name (claim iss). Needed with jwt.keys_file or jwt.keys_url.",
    },
    Key {
        name: "jwt.audience",
        kind: Kind::Text,
        default: Some(""),
        about: "Audience that tokens must be for (claim aud). Needed with jwt.keys_file or jwt.keys_url.",
    },
    Key {
        name: "jwt.groups_claim",
        kind: Kind::Text,
        default: Some("groups"),
        about: "Claim of a token that lists the groups of its caller. A nested claim is a path with dots, such as \
                realm_access.roles.",
    },
    Key {
        name: "blobs.store",
        kind: Kind::Text,
        default: Some(""),
        about: "Where large payloads are kept: s3://BUCKET/PREFIX with the AWS_… environment variables, or an existing \
                directory that all nodes share. The same on all nodes. Empty: blobs are refused.",
    },
    Key {
        name: "blobs.max_bytes",
        kind: Kind::Integer { min: 1, max: 1 << 40 },
        default: Some("64GiB"),
        about: "Size of the largest blob.",
    },
    Key {
        name: "blobs.transfers",
        kind: Kind::Integer { min: 1, max: 4_096 },
        default: Some("32"),
        about: "Uploads and downloads of blobs at a time. Each takes about 8 MiB, in addition to limits.memory_bytes.",
    },
    Key {
        name: "blobs.grace_ms",
        kind: Kind::Integer { min: 2_000, max: 2_592_000_000 },
        default: Some("1h"),
        about: "How long no message must have named a blob before it is deleted. The store is listed four times in \
                this period. Less than 10min is only for tests: a blob could go while its message is being published.",
    },
    Key {
        name: "http.origins",
        kind: Kind::Text,
        default: Some(""),
        about: "Origins of web pages that may send HTTP requests to this node, such as https://console.example.com, separated by \
                commas. Programs and the pages that this node serves itself need no entry.",
    },
    Key {
        name: "http.hosts",
        kind: Kind::Text,
        default: Some(""),
        about: "Host names under which HTTP clients on the same machine reach this node, separated by commas, such as that of a \
                reverse proxy. Addresses, localhost and the host of node.client_address need no entry.",
    },
    Key {
        name: "push.allowed_urls",
        kind: Kind::Text,
        default: Some(""),
        about: "URL prefixes to which push subscriptions may post, separated by commas, such as \
                https://shop.example.com/hooks/. A host may begin with `*.`, and a port may be `*`. Empty: push is off. \
                Give all nodes the same value.",
    },
    Key {
        name: "push.allowed_networks",
        kind: Kind::Text,
        default: Some(""),
        about: "Private networks to which the host names of push.allowed_urls may resolve, separated by commas, such as \
                10.0.0.0/8. Public addresses need no entry.",
    },
    Key {
        name: "retention.age_ms",
        kind: Kind::Integer { min: 0, max: 36_500 * 86_400_000 },
        default: Some("7d"),
        about: "Default retention time of new topics, except keyed ones. 0: no limit. Give all nodes the same value.",
    },
    Key {
        name: "retention.partition_bytes",
        kind: Kind::Integer { min: 0, max: 1 << 50 },
        default: Some("0"),
        about: "Default size limit per partition of new topics, except keyed ones. 0: no limit.",
    },
    Key {
        name: "storage.memory_bytes",
        kind: Kind::Share { ninths: 4, min: 32 * MIB, max: 65_536 * MIB },
        default: Some(AUTO),
        about: "Memory for the database: write buffers and block cache together.",
    },
    Key {
        name: "storage.journal",
        kind: Kind::Choice(&["false", "true"]),
        default: Some("true"),
        about: "Keep recent commits and large messages in journal files, where they are written only once. false: \
                RocksDB holds the whole log. A data directory that already has a journal refuses false.",
    },
    Key {
        name: "storage.key_file",
        kind: Kind::Text,
        default: Some(""),
        about: "File with the master key that encrypts the data directory; `quorate master-key create` makes one. \
                An unencrypted directory is encrypted at the next start, which can't be undone. Empty: no encryption.",
    },
    Key {
        name: "storage.scrub_interval_ms",
        kind: Kind::Integer { min: 1_000, max: 31_536_000_000 },
        default: Some("7days"),
        about: "Time after which each replica is read again in the background, to find and repair damage.",
    },
    Key {
        name: "detection.heartbeat_ms",
        kind: Kind::Integer { min: 10, max: 10_000 },
        default: Some("100ms"),
        about: "Interval between the heartbeats that nodes send to each other.",
    },
    Key {
        name: "detection.suspect_after_ms",
        kind: Kind::Integer { min: 50, max: 60_000 },
        default: Some("500ms"),
        about: "Time without a heartbeat after which a node is suspected to be down; at least three times \
                detection.heartbeat_ms. Once two nodes suspect it, other nodes take over its leaderships.",
    },
    Key {
        name: "limits.memory_bytes",
        kind: Kind::Integer { min: 192 * MIB, max: 262_144 * MIB },
        default: Some("576MiB"),
        about: "Memory budget for everything that grows with load. Each setting with the value `auto` gets its share \
                of it; a setting with a value of its own is counted on top.",
    },
    Key {
        name: "limits.in_flight_bytes",
        kind: Kind::Share { ninths: 1, min: 18 * MIB, max: 4_096 * MIB },
        default: Some(AUTO),
        about: "Maximum total size of batches in flight on this node: published, but not yet replicated to a majority. \
                Beyond it, publishers get OVERLOADED.",
    },
    Key {
        name: "limits.in_flight_requests",
        kind: Kind::Integer { min: 1, max: 1_000_000 },
        default: Some("10000"),
        about: "Maximum number of batches in flight on this node: published, but not yet replicated to a majority. \
                Beyond it, publishers get OVERLOADED.",
    },
    Key {
        name: "limits.queued_bytes",
        kind: Kind::Share { ninths: 1, min: 18 * MIB, max: 16_384 * MIB },
        default: Some(AUTO),
        about: "Maximum total size of writes that wait for this node's disk. Beyond it, publishers to partitions that \
                this node leads get OVERLOADED.",
    },
    Key {
        name: "limits.tail_cache_bytes",
        kind: Kind::Share { ninths: 1, min: 0, max: 65_536 * MIB },
        default: Some(AUTO),
        about: "Memory for the newest messages of all partitions, from which followers and consumers are served \
                without reading the disk. Messages that aren't on disk yet are kept in any case.",
    },
    Key {
        name: "limits.connections",
        kind: Kind::Integer { min: 1, max: 1_000_000 },
        default: Some("4096"),
        about: "Maximum number of client connections. Further ones are closed at once.",
    },
    Key {
        name: "limits.streams_per_connection",
        kind: Kind::Integer { min: 1, max: 10_000 },
        default: Some("1024"),
        about: "Maximum number of open streams on one client connection. The connection may have as many calls \
                besides. Beyond it, the client gets OVERLOADED.",
    },
    Key {
        name: "limits.connections_per_address",
        kind: Kind::Integer { min: 1, max: 1_000_000 },
        default: Some("1024"),
        about: "Maximum number of client connections from one IP address. Further ones are closed at once. Raise it \
                if clients connect through a proxy or gateway.",
    },
    Key {
        name: "limits.requests",
        kind: Kind::Integer { min: 1, max: 10_000_000 },
        default: Some("16384"),
        about: "Maximum number of open requests and streams of all clients together. Streams may take three \
                quarters of it. Beyond it, clients get OVERLOADED.",
    },
    Key {
        name: "limits.receive_bytes",
        kind: Kind::Share { ninths: 1, min: 21 * MIB, max: 16_384 * MIB },
        default: Some(AUTO),
        about: "Memory for partially received requests of all clients. Beyond it, clients get OVERLOADED.",
    },
    Key {
        name: "limits.readers",
        kind: Kind::Integer { min: 1, max: 1_000_000 },
        default: Some("4096"),
        about: "Maximum number of partitions that clients and other nodes read from this node at the same time; a \
                stream counts once for each partition that it reads. Beyond it, readers get OVERLOADED.",
    },
    Key {
        name: "limits.read_ahead_bytes",
        kind: Kind::Share { ninths: 1, min: 0, max: 65_536 * MIB },
        default: Some(AUTO),
        about: "Memory for messages that were read from disk and not sent to their readers yet. When it is used up, \
                readers get fewer messages at a time.",
    },
    Key {
        name: "limits.partitions_per_node",
        kind: Kind::Integer { min: 1, max: 1_000_000 },
        default: Some("10000"),
        about: "Maximum number of replicas per node, on average over the cluster. A topic that would exceed it is \
                refused with TOO_MANY_PARTITIONS.",
    },
    Key {
        name: "limits.catch_up_bytes_per_second",
        kind: Kind::Integer { min: MIB, max: 1_048_576 * MIB },
        default: Some("64MiB/s"),
        about: "Maximum rate at which this node copies data to new replicas of the partitions that it leads, all copies \
                together.",
    },
    Key {
        name: "limits.drain_ms",
        kind: Kind::Integer { min: 0, max: 600_000 },
        default: Some("5s"),
        about: "Time that open requests have to finish when the node is stopped.",
    },
    Key {
        name: "limits.threads",
        kind: Kind::Integer { min: 0, max: 1_024 },
        default: Some("0"),
        about: "Number of threads that serve clients; consensus gets as many. 0: one less than there are processors, \
                at least 1.",
    },
    Key {
        name: "log.level",
        kind: Kind::Text,
        default: Some("info,openraft=error"),
        about: "Log level: error, warn, info, debug or trace. Levels of single modules are separated by commas, such \
                as `info,openraft=error`.",
    },
    Key {
        name: "log.format",
        kind: Kind::Choice(&["human", "json"]),
        default: Some("human"),
        about: "Log format: `human` for text, `json` for one JSON object per line.",
    },
    Key {
        name: "log.file",
        kind: Kind::Text,
        default: Some(""),
        about: "File to write the log to. Empty: standard error.",
    },
    Key {
        name: "log.file_bytes",
        kind: Kind::Integer { min: 4_096, max: 1 << 40 },
        default: Some("100MiB"),
        about: "Size at which log.file is renamed to FILE.1, and a new one begins.",
    },
    Key {
        name: "log.files",
        kind: Kind::Integer { min: 2, max: 1_000 },
        default: Some("10"),
        about: "Number of log files to keep, the current one included.",
    },
    Key {
        name: "tracing.endpoint",
        kind: Kind::Text,
        default: Some(""),
        about: "URL at which an OpenTelemetry collector takes traces by OTLP over HTTP, such as \
                http://collector:4318/v1/traces. Empty: no spans are recorded.",
    },
];

/// The setting called `name`.
pub(super) fn find(name: &str) -> Option<&'static Key> {
    KEYS.iter().find(|key| key.name == name)
}

/// Returns the known key closest to a mistyped one, if any is similar enough.
pub(super) fn suggestion(unknown: &str) -> Option<&'static str> {
    KEYS.iter()
        .map(|key| (strsim::jaro_winkler(unknown, key.name), key.name))
        .filter(|(similarity, _)| *similarity >= 0.85)
        .max_by(|a, b| a.0.total_cmp(&b.0))
        .map(|(_, name)| name)
}

/// The setting that an unknown environment variable probably means.
pub(super) fn misspelt(variable: &str) -> Option<&'static Key> {
    let similar = |key: &Key| {
        let own = key.variable();
        let [given, own] = [variable, &own].map(|name| name.strip_prefix(VARIABLE_PREFIX).unwrap_or(name));
        strsim::normalized_damerau_levenshtein(given, own)
    };
    let nearest = KEYS.iter().map(|key| (similar(key), key)).max_by(|a, b| a.0.total_cmp(&b.0));
    nearest.filter(|(similarity, _)| *similarity >= 0.8).map(|(_, key)| key)
}
