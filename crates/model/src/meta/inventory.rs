//! The fields of the metadata in the [inventory](crate::inventory).

use super::MetaMachine;
use crate::access::Access;
use crate::inventory::classify;

classify!(MetaMachine {
    version: Nodes,
    nodes: Nodes,
    metadata: Nodes,
    topics: Topics | Nodes,
    tombstones: Nodes,
    requests: Retries,
    subscriptions: Subscriptions | Retries,
    next_topic: Nodes,
    next_group: Nodes,
    next_replica: Nodes,
    id: Nodes,
    access: Access | Authority,
    authority_keys: Authority,
    audit: AuditLog,
    routes: Subscriptions,
    catalog: Catalog,
    imports: Statistics,
    owners: Owners,
    deduplication_windows: Topics,
    details: Topics | Subscriptions | Statistics | Nodes,
    parts: Topics | Subscriptions | Schedules | Erasures | Statistics | Nodes | Retries,
    pruning: Nodes,
});

classify!(Access {
    mode: Access,
    keys: Access,
    grants: Access,
    certificates: Authority | Nodes,
    quotas: Access,
    passwords: Access
});
