//! Compile-time check that lists every variant that a command can contain, so that a new one doesn't compile unnoticed.
//! Replicas at earlier feature levels can't decode a new variant: commands that contain it need a new tag.

use crate::access::{AccessMode, Caller, QuotaScope, Resource, Role};
use crate::batch::{BatchFlags, Codec, FORMAT_VERSION, KAFKA_FORMAT_VERSION};
use crate::meta::Strategy;
use crate::partition::commit::Decision;
use crate::policy::RetryPolicy;

const _: () = {
    const fn retry_policies(it: &RetryPolicy) {
        let (RetryPolicy::Immediate
        | RetryPolicy::Fixed { .. }
        | RetryPolicy::Linear { .. }
        | RetryPolicy::Exponential { .. }
        | RetryPolicy::Explicit { .. }) = it;
    }
    const fn modes(it: AccessMode) {
        let (AccessMode::Open | AccessMode::Observed | AccessMode::Closed) = it;
    }
    const fn callers(it: &Caller) {
        let (Caller::Key(_) | Caller::User(_) | Caller::Group(_) | Caller::Certificate(_)) = it;
    }
    const fn roles(it: Role) {
        let (Role::Publisher
        | Role::Reader
        | Role::Subscriber
        | Role::Owner
        | Role::Operator
        | Role::Admin
        | Role::Auditor
        | Role::Viewer
        | Role::Member) = it;
    }
    const fn quotas(scope: &QuotaScope, resource: Resource) {
        let (QuotaScope::Caller(_) | QuotaScope::Names(_)) = scope;
        let (Resource::In
        | Resource::Out
        | Resource::Requests
        | Resource::Connections
        | Resource::Storage
        | Resource::Topics
        | Resource::Partitions
        | Resource::Subscriptions
        | Resource::Schemas) = resource;
    }
    const fn strategies(it: Strategy) {
        let (Strategy::First | Strategy::Turns | Strategy::Weight | Strategy::Key | Strategy::All) = it;
    }
    const fn decisions(it: Decision) {
        let (Decision::Publish | Decision::Discard | Decision::Expire) = it;
    }
    let _ = (strategies as fn(Strategy), decisions as fn(Decision));
    let _ = (retry_policies as fn(&RetryPolicy), modes as fn(AccessMode), callers as fn(&Caller), roles as fn(Role));
    let _ = quotas as fn(&QuotaScope, Resource);
    // Appends contain batches. Replicas at earlier levels would reject a new batch format, and diverge by skipping it.
    const fn codecs(it: Codec) {
        let (Codec::None | Codec::Lz4 | Codec::Zstd) = it;
    }
    const fn flags(it: BatchFlags) {
        let BatchFlags { options: _, lanes: _ } = it;
    }
    let _ = (codecs as fn(Codec), flags as fn(BatchFlags));
    assert!(FORMAT_VERSION == 1 && KAFKA_FORMAT_VERSION == 2);
};
