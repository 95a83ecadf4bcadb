//! Deletes expired snapshots, and subscriptions that nobody has used for their `ttl`.

use std::time::Duration;

use quorate_broker::background::Background;
use quorate_broker::limits::SETTLEMENT_TIMEOUT;
use quorate_broker::{ApiError, Deadline, Session};
use quorate_model::meta::catalog::{CatalogCommand, Kind, Owner};
use quorate_model::{ClusterMap, Reason, SubscriptionId};
use quorate_proto::v1;
use tracing::info;

use super::documents::{Stored, commit};
use super::fields::HOUR_MS;
use super::settings::TTL_MS_DEFAULT;
use super::subscriptions::deletion;
use crate::stored::{Snapshot, SubscriptionSettings};

const PERIOD: Duration = Duration::from_secs(60);

/// A node deletes nothing until it has led the metadata group for this many times [`PERIOD`], so that subscribers can
/// reconnect after an outage.
const GRACE_PERIODS: u32 = 10;

/// A subscription's use is recorded at most once in this interval, so its expiry is delayed by the same amount.
const RESOLUTION_MS: u64 = HOUR_MS;

/// Deletes expired resources until the node stops. `session` must be the broker's system session.
pub fn start_expiry(tasks: &Background, session: Session) {
    tasks.every("pubsub_expiry", PERIOD, session, |session, periods_led| Box::pin(expire(session, periods_led)));
}

async fn expire(session: &Session, periods_led: &mut u32) -> Result<(), ApiError> {
    let map = session.metadata();
    let now_ms = session.now_ms();
    let mut result = Ok(());
    for id in session.take_used_subscriptions() {
        if let Some(command) = renewal(&map, id, now_ms) {
            result = result.and(carry_out(session, command).await.inspect_err(|_| session.keep_used(id)));
        }
    }
    let leads = session.leads_metadata() && !session.is_time_uncertain();
    *periods_led = if leads { periods_led.saturating_add(1) } else { 0 };
    if *periods_led < GRACE_PERIODS {
        return result;
    }
    // Recording a subscription's use gives its stored Pub/Sub settings a new version. If that has happened since `map`
    // was read, the deletion names an old version, and is refused.
    for command in expired(&map, now_ms) {
        let kind = command.kind;
        let name = command.name.clone();
        if kind == Kind::Subscription && is_kept_for_backlog(session, &map, &name).await {
            continue;
        }
        match carry_out(session, command).await {
            // A queue's subscription doesn't expire while that would drop its jobs.
            Err(error) if error.reason() == Reason::WouldDropMessages => {}
            deleted => result = result.and(deleted.inspect(|()| info!(?kind, name, "deleted because it has expired"))),
        }
    }
    result
}

/// Whether an unused subscription stays, because only the default `ttl` would delete it, together with a backlog.
async fn is_kept_for_backlog(session: &Session, map: &ClusterMap, name: &str) -> bool {
    if map.subscription(name).is_none() || expiring(map, name).is_none_or(|it| it.ttl_ms != TTL_MS_DEFAULT) {
        return false;
    }
    let request = v1::GetSubscriptionRequest { name: name.to_owned(), without_status: false };
    let session = session.with_deadline(Deadline::after(SETTLEMENT_TIMEOUT));
    let subscription = session.get_subscription(request).await.ok().and_then(|it| it.subscription);
    subscription.is_none_or(|it| it.partition_status.iter().any(may_have_work))
}

fn may_have_work(status: &v1::SubscriptionPartitionStatus) -> bool {
    let is_known = !status.unavailable && status.accuracy() == v1::Accuracy::Exact;
    !is_known || status.backlog_messages > 0 || status.dead_letters_waiting > 0
}

async fn carry_out(session: &Session, command: CatalogCommand) -> Result<(), ApiError> {
    commit(session, command, Deadline::after(SETTLEMENT_TIMEOUT)).await.map(drop)
}

fn expiring(map: &ClusterMap, name: &str) -> Option<SubscriptionSettings> {
    SubscriptionSettings::load(map, name).ok()?.filter(|settings| settings.ttl_ms > 0)
}

fn renewal(map: &ClusterMap, id: SubscriptionId, now_ms: u64) -> Option<CatalogCommand> {
    let name = map.subscription_by_id(id)?.name.as_str();
    let settings = expiring(map, name).filter(|settings| settings.active_ms + RESOLUTION_MS < now_ms)?;
    Some(SubscriptionSettings { active_ms: now_ms, ..settings }.write(map, name, None))
}

fn expired(map: &ClusterMap, now_ms: u64) -> Vec<CatalogCommand> {
    // Nothing expires while its topic is being imported, because nobody can use it yet. The time to live restarts when
    // the import is finished.
    let is_importing = |owner| match owner {
        Owner::Topic(id) => map.is_importing(id),
        Owner::Subscription(id) => map.subscription_by_id(id).is_some_and(|it| map.is_importing(it.topic)),
    };
    let names =
        |kind| map.catalog.all(kind).filter(|(_, it)| !it.owner.is_some_and(is_importing)).map(|(name, _)| name);
    let is_unused = |name: &&str| {
        expiring(map, name).is_some_and(|it| now_ms.saturating_sub(it.active_ms + RESOLUTION_MS) > it.ttl_ms)
    };
    let is_over = |name: &&str| Snapshot::load(map, name).ok().flatten().is_some_and(|it| it.expires_ms < now_ms);
    let snapshots = names(Kind::Snapshot).filter(is_over).map(|name| Snapshot::delete(map, name, None));
    names(Kind::Subscription).filter(is_unused).map(|name| deletion(map, name)).chain(snapshots).collect()
}

#[cfg(test)]
mod tests {
    use quorate_model::meta::import::{Import, Imports, Origin};
    use quorate_model::{ClusterId, GroupId, MetaCommand, MetaMachine};

    use super::*;

    #[test]
    fn only_expired_resources_are_deleted_and_a_concurrent_use_keeps_a_subscription() {
        let mut machine = MetaMachine::new();
        let mut apply = |command| {
            machine.apply(MetaCommand::Catalog(Box::new(command)));
            machine.cluster_map()
        };
        let settings = |ttl_ms, active_ms| SubscriptionSettings { ttl_ms, active_ms, ..Default::default() };
        let map = apply(settings(0, 5).write(&ClusterMap::default(), "never", None));
        let map = apply(settings(100, 5).write(&map, "idle", None));
        let map = apply(Snapshot { expires_ms: 7, ..Snapshot::default() }.write(&map, "monday", None));
        let names = |now_ms| expired(&map, now_ms).into_iter().map(|command| command.name).collect::<Vec<_>>();
        assert!(names(7).is_empty());
        assert_eq!(names(RESOLUTION_MS + 105), ["monday"]);
        assert_eq!(names(RESOLUTION_MS + 106), ["idle", "monday"]);
        apply(settings(100, 9).write(&map, "idle", None));
        assert!(expiring(&apply(deletion(&map, "idle")), "idle").is_some());
    }

    #[test]
    fn a_backlog_an_unsent_dead_letter_or_a_silent_partition_keeps_a_subscription() {
        let idle = || v1::SubscriptionPartitionStatus { accuracy: v1::Accuracy::Exact.into(), ..Default::default() };
        assert!(!may_have_work(&idle()));
        assert!(may_have_work(&v1::SubscriptionPartitionStatus { backlog_messages: 1, ..idle() }));
        assert!(may_have_work(&v1::SubscriptionPartitionStatus { dead_letters_waiting: 1, ..idle() }));
        assert!(may_have_work(&v1::SubscriptionPartitionStatus { unavailable: true, ..idle() }));
    }

    #[test]
    fn nothing_expires_while_its_topic_is_imported() {
        // The cluster map of a backup with three subscriptions, a detached one, and a snapshot.
        let directory = concat!(env!("CARGO_MANIFEST_DIR"), "/../cli/tests/backup-pubsub/data");
        let files = std::fs::read_dir(directory).expect("the fixture").map(|it| it.expect("an entry").path());
        let bytes = files.filter_map(|file| std::fs::read(file).ok()).next().expect("its only file is the map");
        let mut map = ClusterMap::decode(&bytes.into()).expect("a map");
        let names = |map: &ClusterMap| expired(map, u64::MAX).into_iter().map(|it| it.name).collect::<Vec<_>>();
        assert_eq!(names(&map), ["billing", "detached", "former", "orphan", "monday"]);
        let origin = Origin { cluster: ClusterId::default(), group: GroupId::METADATA, until_ms: None };
        let orders = map.topic("orders").expect("a topic").id;
        map.imports = Imports::from([(orders, Import { origin, synced_ms: 0, is_finished: false })]).into();
        assert_eq!(names(&map), ["detached", "former", "orphan"]);
    }
}
