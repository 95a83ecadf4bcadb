//! The settings of what clients can do, from `tls` to `retention`.

use super::{Key, Kind};

pub(super) const KEYS: &[Key] = &[
    Key {
        name: "tls.certificate_file",
        kind: Kind::Text,
        default: Some(""),
        about: "File with the certificate that this node shows to clients, in PEM format, followed by those of \
                intermediate authorities. A new certificate is in use within seconds after the file was replaced. \
                Empty: no TLS in an open cluster; other clusters use a certificate of their own authority.",
    },
    Key {
        name: "tls.key_file",
        kind: Kind::Text,
        default: Some(""),
        about: "File with the private key of tls.certificate_file, in PEM format and without a password.",
    },
    Key {
        name: "tls.names",
        kind: Kind::Text,
        default: Some(""),
        about: "DNS names and IP addresses under which clients also reach this node, such as that of a load balancer, \
                separated by commas. The certificate from the cluster's CA covers them beside the hosts of the node's \
                addresses. Needs feature level 7.",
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
        name: "tls.trusted_proxies",
        kind: Kind::Text,
        default: Some(""),
        about: "Networks of proxies that terminate TLS for clients, such as 10.0.8.0/24, separated by commas. A secured \
                cluster accepts plaintext only from these and from loopback.",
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
        about: "Where large payloads are kept: s3://BUCKET/PREFIX, gs://… or az://… with the environment variables \
                AWS_…, GOOGLE_… or AZURE_…, or an existing directory that all nodes share. \
                The same on all nodes. Empty: blobs are refused.",
    },
    Key {
        name: "blobs.key_file",
        kind: Kind::Text,
        default: Some(""),
        about: "File with the master key that encrypts new blobs, the same on all nodes; `quorate master-key create` \
                makes one. Blobs that are stored already stay readable. Empty: no encryption.",
    },
    Key {
        name: "blobs.accept_exposure",
        kind: Kind::Choice(&["false", "true"]),
        default: Some("false"),
        about: "Store blobs unencrypted although the node has storage.key_file. Otherwise such a node refuses new \
                blobs without blobs.key_file.",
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
        name: "tier.store",
        kind: Kind::Text,
        default: Some(""),
        about: "Where topics with a local retention keep their older messages, written like blobs.store. The same on \
                all nodes. It holds the only copy of those messages. Empty: all messages stay on the nodes.",
    },
    Key {
        name: "tier.key_file",
        kind: Kind::Text,
        default: Some(""),
        about: "File with the master key that encrypts new objects, the same on all nodes. A node with \
                storage.key_file uploads nothing without it. Empty: no encryption.",
    },
    Key {
        name: "tier.grace_ms",
        kind: Kind::Integer { min: 2_000, max: 31_536_000_000 },
        default: Some("1h"),
        about: "How long an object must be unused before it is deleted. A snapshot of the nodes' disks can be restored \
                whole only within this time. An erasure doesn't wait for it.",
    },
    Key {
        name: "tier.cache_bytes",
        kind: Kind::Integer { min: 1 << 20, max: 1 << 40 },
        default: Some("32MiB"),
        about: "Memory for messages that were read or prefetched from the tier, in addition to limits.memory_bytes. \
                Allow 1MiB for each partition that is read there at the same time.",
    },
    Key {
        name: "tier.uploads",
        kind: Kind::Integer { min: 1, max: 256 },
        default: Some("2"),
        about: "Partitions that upload an object at a time. Each takes about 32 MiB, in addition to \
                limits.memory_bytes.",
    },
    Key {
        name: "tier.upload_bytes_per_second",
        kind: Kind::Integer { min: 0, max: 1 << 40 },
        default: Some("128MiB"),
        about: "Rate at which this node moves messages to the tier. 0 pauses that.",
    },
    Key {
        name: "tier.check_bytes_per_day",
        kind: Kind::Integer { min: 0, max: 1 << 50 },
        default: Some("1GiB"),
        about: "How much this node may download from the tier per day to check objects that are chosen at random. 0 \
                turns those checks off. Objects that seem changed are read regardless.",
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
        about: "Host names under which browsers, and HTTP clients on the same machine, reach this node, separated by \
                commas, such as that of a reverse proxy. Addresses, localhost, tls.names and the host of \
                node.client_address need no entry.",
    },
    Key {
        name: "kafka.enabled",
        kind: Kind::Choice(&["false", "true"]),
        default: Some("true"),
        about: "Serve Kafka's protocol. Give all nodes the same value: Kafka clients must reach every leader.",
    },
    Key {
        name: "kafka.auto_create_topics",
        kind: Kind::Choice(&["false", "true"]),
        default: Some("true"),
        about: "Create a missing topic when a Kafka client asks for that, and has the permission topics.create.",
    },
    Key {
        name: "kafka.default_partitions",
        kind: Kind::Integer { min: 1, max: 1_000 },
        default: Some("1"),
        about: "Number of partitions of a topic that a Kafka client creates without giving one.",
    },
    Key {
        name: "kafka.initial_rebalance_delay_ms",
        kind: Kind::Integer { min: 0, max: 60_000 },
        default: Some("3s"),
        about: "How long the first rebalance of an empty classic consumer group waits for more members.",
    },
    Key {
        name: "kafka.consumer_session_timeout_ms",
        kind: Kind::Integer { min: 1_000, max: 3_600_000 },
        default: Some("45s"),
        about: "Time without a heartbeat after which a consumer with group.protocol=consumer leaves its group. Classic \
                consumers set their own.",
    },
    Key {
        name: "kafka.transaction_max_timeout_ms",
        kind: Kind::Integer { min: 1_000, max: 7 * 86_400_000 },
        default: Some("15m"),
        about: "Longest transaction.timeout.ms that a producer may ask for. Flink asks for 1h. Readers wait behind an \
                open transaction. Give all nodes the same value.",
    },
    Key {
        name: "kafka.max_transactional_ids",
        kind: Kind::Integer { min: 16, max: 1_600_000 },
        default: Some("160000"),
        about: "Most transactional ids; each of the 16 coordinators keeps a sixteenth. Beyond that, a new id replaces \
                one that has been idle for an hour. Give all nodes the same value.",
    },
    Key {
        name: "kafka.offsets_retention_ms",
        kind: Kind::Integer { min: 60_000, max: 3_650 * 86_400_000 },
        default: Some("7d"),
        about: "Least time for which a group's offsets are kept after their commit, and after the group has lost its \
                last member. An offset also stays while its topic has the records from there on. Give all nodes the \
                same value.",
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
        about: "If set, the limit on age of new topics, except keyed ones; 0: they keep everything. If unset, they keep \
                a message for 7 days, and then while a subscription owes it. Give all nodes the same value.",
    },
    Key {
        name: "retention.expire_without_subscriber",
        kind: Kind::Choice(&["false", "true"]),
        default: Some("true"),
        about: "When the oldest needed message of a queue has expired, skip expired messages although the subscription \
                has no consumer. false: they stay until one connects, and can keep the queue full. Give all nodes the \
                same value.",
    },
    Key {
        name: "retention.partition_bytes",
        kind: Kind::Integer { min: 0, max: 1 << 50 },
        default: Some("0"),
        about: "Default size limit per partition of new topics, except keyed ones. 0: no limit.",
    },
];
