//! The settings of a node's resources and logs, from `storage` to `tracing`.

use quorate_consensus::DiskSpace;

use super::{AUTO, Key, Kind};

const MIB: u64 = 1 << 20;

pub(super) const KEYS: &[Key] = &[
    Key {
        name: "storage.memory_bytes",
        kind: Kind::Share { fraction: (4, 9), min: 32 * MIB, max: 65_536 * MIB },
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
        name: "storage.max_reserve_bytes",
        kind: Kind::Integer { min: DiskSpace::MIN_RESERVE, max: DiskSpace::MAX_RESERVE },
        default: Some("2GiB"),
        about: "Upper limit of the reserve, the twentieth of its disk that a node keeps free. Lower it only for \
                development and tests, and on all nodes alike.",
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
        kind: Kind::Share { fraction: (1, 9), min: 18 * MIB, max: 4_096 * MIB },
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
        kind: Kind::Share { fraction: (1, 9), min: 18 * MIB, max: 16_384 * MIB },
        default: Some(AUTO),
        about: "Maximum total size of writes that wait for this node's disk. Beyond it, publishers to partitions that \
                this node leads get OVERLOADED.",
    },
    Key {
        name: "limits.tail_cache_bytes",
        kind: Kind::Share { fraction: (1, 9), min: 0, max: 65_536 * MIB },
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
        default: Some("22000"),
        about: "Maximum number of open requests and streams of all clients together. Streams may take three \
                quarters of it. Beyond it, or beyond their caller's share, clients get OVERLOADED.",
    },
    Key {
        name: "limits.receive_bytes",
        kind: Kind::Share { fraction: (3, 16), min: 21 * MIB, max: 16_384 * MIB },
        default: Some(AUTO),
        about: "Memory for partially received requests of all clients. Beyond it, clients get OVERLOADED, and the \
                requests of Kafka clients wait.",
    },
    Key {
        name: "limits.readers",
        kind: Kind::Integer { min: 1, max: 1_000_000 },
        default: Some("5500"),
        about: "Maximum number of partitions that clients and other nodes read from this node at the same time; a \
                stream counts once for each partition that it reads. Beyond it, or beyond their caller's share, \
                readers get OVERLOADED. A Kafka fetch counts once while it waits; beyond the limit, it pauses for \
                100 ms instead.",
    },
    Key {
        name: "limits.read_ahead_bytes",
        kind: Kind::Share { fraction: (1, 9), min: 0, max: 65_536 * MIB },
        default: Some(AUTO),
        about: "Memory for messages that were read from disk and not sent to their readers yet. When it is used up, \
                readers wait, and get fewer messages at a time.",
    },
    Key {
        name: "limits.partitions_per_node",
        kind: Kind::Integer { min: 1, max: 1_000_000 },
        default: Some("13400"),
        about: "Maximum number of replicas per node, on average over the cluster. A topic that would exceed it, or its \
                caller's share, is refused with TOO_MANY_PARTITIONS.",
    },
    Key {
        name: "limits.share_configured",
        kind: Kind::Choice(&["false", "true"]),
        default: Some("true"),
        about: "Limit each caller of a closed cluster to its share of limits.requests, limits.readers, \
                limits.receive_bytes and limits.partitions_per_node also if you have set them. false: callers have \
                shares only of those that have their default, and one caller may use all of the others.",
    },
    Key {
        name: "limits.catch_up_bytes_per_second",
        kind: Kind::Integer { min: MIB, max: 1_048_576 * MIB },
        default: Some("64MiB/s"),
        about: "Maximum rate at which this node copies data to new replicas of the partitions that it leads, all copies \
                together.",
    },
    Key {
        name: "limits.rewrite_bytes_per_second",
        kind: Kind::Integer { min: 0, max: 1_048_576 * MIB },
        default: Some("32MiB/s"),
        about: "Maximum rate at which this node copies the messages that survive a compaction or an erasure, in the \
                partitions that it leads. It reads their logs at up to four times that rate. 0 pauses both.",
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
        // openraft logs errors whenever a group stops on purpose. The groups' supervisors log the real failures.
        default: Some("info,openraft=off"),
        about: "Log level: error, warn, info, debug or trace. Levels of single modules are separated by commas, such \
                as `info,openraft=off`.",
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
