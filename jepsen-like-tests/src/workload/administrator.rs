//! A client that turns on access control, and changes grants and keys during the run. At the end it looks for all
//! changes in the audit log, and tries the revoked keys.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::{FutureExt as _, StreamExt as _};
use quorate_client::{AccessMode, Client, ClientError, Grant, Quota};

use super::{RunState, Stage};
use crate::history::{Action, Phase};
use crate::world::World;

/// The administrator's process name in the history.
const PROCESS: &str = "administrator";

/// The topic of the audit log.
const AUDIT_TOPIC: &str = "_audit";

/// Longest pause between two changes, in milliseconds.
const PAUSE_MS: u64 = 1_500;

/// Pause between two attempts.
const TRY_EVERY: Duration = Duration::from_millis(200);

/// How long changes may take to get into the audit log once the faults are over.
const AUDIT_TIMEOUT: Duration = Duration::from_secs(30);

/// A quota above the total load, so that it is enforced but throttles no client.
const QUOTA_BYTES: u64 = 1 << 30;

/// Starts the administrator client, if the run uses access control.
pub(crate) fn start(world: &mut dyn World, course: &RunState) {
    if course.access().is_closed() {
        world.client(PROCESS, administrate(course.clone()).boxed());
    }
}

/// Turns on access control if the run uses it, retrying until that succeeds. Afterwards all clients authenticate with
/// the administrator's API key.
pub(super) async fn close(course: &RunState) {
    if !course.access().is_closed() {
        return;
    }
    let mut attempt = 0;
    while try_to_close(course, attempt).await.is_err() {
        attempt += 1;
        tokio::time::sleep(TRY_EVERY).await;
    }
}

async fn try_to_close(course: &RunState, attempt: u32) -> Result<(), ClientError> {
    let access = course.client()?.access();
    // Each attempt uses a new name: a name has at most two secrets, and an earlier attempt may have succeeded.
    let name = format!("admin{attempt}");
    let key = access.create_key(&name).await?;
    access.grant(grant(&name, "admin", "*")).await?;
    access.set_mode(AccessMode::Observed).await?;
    let administrator = course.access().client_with(&key.secret)?.access();
    let mut quota = Quota::default();
    quota.in_bytes_per_second = Some(QUOTA_BYTES);
    quota.out_bytes_per_second = Some(QUOTA_BYTES);
    administrator.set_quota("*", quota).await?;
    // Sets the key first, because access control may be enforced even if the response is lost.
    course.access().take_key(key.secret);
    administrator.set_mode(AccessMode::Closed).await
}

fn grant(key: &str, role: &str, pattern: &str) -> Grant {
    Grant { caller: format!("key:{key}"), role: role.to_owned(), pattern: pattern.to_owned() }
}

async fn administrate(course: RunState) {
    let work = course.begin_work(PROCESS);
    course.reached(Stage::Faults).await;
    let mut number = 0;
    let mut done = BTreeSet::new();
    let mut revoked = Vec::new();
    while course.stage() <= Stage::Calm {
        number += 1;
        let name = format!("worker{number}");
        let change = format!("access.grant key:{name}");
        let granted = async { course.client()?.access().grant(grant(&name, "reader", "*")).await };
        if record(&course, &change, &granted.await) {
            done.insert(change);
        }
        if number % 3 == 0
            && let Ok(secret) = create_and_revoke(&course, &name).await
        {
            done.insert(format!("access.key.revoke {name}"));
            revoked.push(secret);
        }
        tokio::time::sleep(Duration::from_millis(fastrand::u64(..PAUSE_MS))).await;
    }
    drop(work);
    course.reached(Stage::Final).await;
    read_audit(&course, &done).await;
    for secret in revoked {
        try_revoked(&course, &secret).await;
    }
}

fn record(course: &RunState, change: &str, outcome: &Result<(), ClientError>) -> bool {
    let action = |why| Action::Change { change: change.to_owned(), why };
    let op = course.recorder().invoke(PROCESS, action(String::new()));
    let (phase, why) = match outcome {
        Ok(()) => (Phase::Ok, String::new()),
        Err(error) => (Phase::Unknown, error.to_string()),
    };
    course.recorder().end(&op, phase, action(why));
    outcome.is_ok()
}

/// Returns the secret of a key that is certainly revoked.
async fn create_and_revoke(course: &RunState, name: &str) -> Result<String, ClientError> {
    let access = course.client()?.access();
    let secret = access.create_key(name).await?.secret;
    let revoked = access.revoke_key(name, "").await;
    record(course, &format!("access.key.revoke {name}"), &revoked);
    revoked.map(|()| secret)
}

/// Reads the audit log, once all changes have had the time to get there.
async fn read_audit(course: &RunState, expected: &BTreeSet<String>) {
    let action = |events, why| Action::Audited { events, why };
    let op = course.recorder().invoke(PROCESS, action(Vec::new(), String::new()));
    let deadline = tokio::time::Instant::now() + AUDIT_TIMEOUT;
    loop {
        let read = audited(course).await;
        let is_last = tokio::time::Instant::now() > deadline;
        match read {
            Ok(events) if is_last || expected.iter().all(|change| events.contains(change)) => {
                return course.recorder().end(&op, Phase::Ok, action(events, String::new()));
            }
            Err(error) if is_last => {
                return course.recorder().end(&op, Phase::Unknown, action(Vec::new(), error.to_string()));
            }
            _ => tokio::time::sleep(TRY_EVERY).await,
        }
    }
}

/// The action and the name of each event.
async fn audited(course: &RunState) -> Result<Vec<String>, ClientError> {
    let mut reader = course.client()?.reader(AUDIT_TOPIC).stop_at_end().build().await?;
    let mut events = Vec::new();
    while let Some(received) = reader.next().await {
        let received = received?;
        let attribute = |name: &str| {
            let found = received.attributes.iter().find(|(key, _)| key == name);
            found.map(|(_, value)| value.clone()).unwrap_or_default()
        };
        events.push(format!("{} {}", attribute("action"), attribute("name")));
    }
    Ok(events)
}

/// Records whether the cluster still accepts a key that was revoked earlier.
async fn try_revoked(course: &RunState, secret: &str) {
    let served = match course.access().client_with(secret) {
        Ok(client) => is_served(&client).await,
        Err(_) => false,
    };
    course.recorder().remark(PROCESS, Action::Revoked { served });
}

async fn is_served(client: &Client) -> bool {
    client.access().who_am_i().await.is_ok()
}
