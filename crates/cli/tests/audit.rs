//! Each call that changes something leaves an entry in the audit log, which says what it changed.

#![allow(clippy::unwrap_used)]

use std::collections::BTreeSet;
use std::fs;

use serde_json::Value;

use crate::hostile::every_rpc::methods;
use crate::support::{eventually, typed};
use crate::teams::Teams;

/// Each row has an RPC, a command that calls it, the action of its audit entry, and a part of the entry's detail.
const AUDITED: &[(&str, &str, &str, &str)] = &[
    ("SetAccessMode", "access mode observed", "access.mode", ""),
    ("CreateKey", "access key create app --file app.key", "access.key.create", ""),
    ("SetPassword", "access password app --file password", "access.password.set", "user app"),
    ("GrantRole", "access grant key:app reader --on jobs", "access.grant", "reader on jobs"),
    ("RevokeRole", "access revoke key:app reader --on jobs", "access.revoke", "reader on jobs"),
    ("RevokeKey", "access key revoke app", "access.key.revoke", ""),
    ("SetQuota", "access quota set jobs --topics 5", "access.quota", ""),
    ("CreateInvitation", "node invite --file invitation", "nodes.invite", ""),
    ("CreateTopic", "topic create jobs --partitions 1", "topics.create", ""),
    ("CreateTopic", "topic create dead --partitions 1", "topics.create", ""),
    ("CreateTopic", "topic create events --partitions 1 --keyed", "topics.create", ""),
    ("CreateTopic", "topic create prices --partitions 1 --compact", "topics.create", ""),
    ("UpdateTopic", "topic update jobs --retention 1d", "topics.update", ""),
    ("CompactTopic", "topic compact prices", "topics.update", "compact now"),
    ("CreateSubscription", "subscription create work -t jobs --dead-letter-topic dead", "subscriptions.create", "jobs"),
    ("UpdateSubscription", "subscription update work --ack-deadline 20s", "subscriptions.update", "jobs"),
    ("PauseSubscription", "subscription pause work", "subscriptions.pause", ""),
    ("ResumeSubscription", "subscription resume work", "subscriptions.resume", ""),
    ("SeekSubscription", "subscription seek work --to latest --yes", "subscriptions.seek", "with force"),
    (
        "CancelMessage",
        "message cancel $($Q pub jobs c -o json | cut -d'\"' -f10) --subscription work",
        "messages.cancel",
        "",
    ),
    ("PutSchedule", "schedule create daily --topic jobs --cron @daily", "schedules.put", "@daily in UTC"),
    ("PauseSchedule", "schedule pause daily", "schedules.pause", ""),
    ("ResumeSchedule", "schedule resume daily", "schedules.resume", ""),
    ("RunSchedule", "schedule run daily", "schedules.run", ""),
    ("DeleteSchedule", "schedule delete daily", "schedules.delete", ""),
    ("DeleteSubscription", "subscription delete work", "subscriptions.delete", "jobs"),
    ("CreateTopic", "topic create tasks --partitions 1 --queue", "topics.create", ""),
    ("CreateSubscription", "subscription create first -t tasks", "subscriptions.create", "tasks"),
    ("CreateSubscription", "subscription create second -t tasks", "subscriptions.create", "tasks"),
    ("DeleteSubscription", "subscription delete first --yes", "subscriptions.force_delete", ""),
    ("DeleteMessages", "message delete $($Q pub jobs a -o json | cut -d'\"' -f10)", "messages.delete", "1 messages"),
    ("PurgeMessages", "pub jobs b && $Q message purge jobs --before latest --yes", "topics.purge", ""),
    ("DeleteStream", "stream append events a x --expect any && $Q stream delete events a", "streams.delete", "version"),
    ("PutSchema", "schema put job any.json", "schemas.create", "adds revision"),
    ("PutSchema", "schema put job number.json --force", "schemas.update", "; forced"),
    ("SetTopicSchema", "schema attach job jobs", "topics.update", "attaches schema job"),
    ("SetTopicSchema", "schema detach jobs", "topics.update", "detaches schema job"),
    ("DeleteSchema", "schema delete job", "schemas.delete", "all revisions"),
    ("SetConsumerGroupOffsets", "group seek billing -t jobs --to latest", "group.seek", ""),
    ("DeleteConsumerGroup", "group delete billing", "group.delete", ""),
    (
        "TransferLeader",
        "partition transfer-leader jobs 0 --to $($Q topic get jobs -o json | sed 's/.*leader_node_id..//; s/,.*//')",
        "replicas.transfer_leader",
        "partition 0",
    ),
    // The seek of a group has just created an internal topic, whose partitions can't be compared without leaders.
    ("VerifyCluster", "cluster health --wait && $Q cluster verify", "cluster.verify", "rebuilds"),
    ("UpdateZones", "cluster zones --kafka-reads-in-zone", "cluster.zones", ""),
    ("EraseCluster", "cluster erase", "cluster.erase", ""),
    ("DeleteDivergedCopies", "node diverged 1 --delete", "nodes.delete_diverged", ""),
    ("RecordBackup", "backup create backup --alert-after 1d", "cluster.backup", "alert after"),
    ("DeleteTopic", "topic delete events --yes", "topics.delete", ""),
    ("ImportMetadata", "restore backup --topic events", "topics.import", ""),
    ("DecideTransaction", "transaction discard $($Q transaction hold --to jobs -m a)", "transactions.discard", "half"),
    ("DrainNode", "node drain 4 --no-wait", "nodes.drain", ""),
    ("RotateAuthority", "access ca rotate", "access.ca.rotate", ""),
];

/// RPCs that are audited, but need more set-up than this file's test has. Each commits either a command that names its
/// caller, or an audit note.
const AUDITED_ELSEWHERE: &[&str] =
    &["FinishUpgrade", "JoinBus", "MoveReplica", "RedriveDeadLetters", "RemoveNode", "RetrySaga", "SkipSagaStep"];

/// RPCs that leave no audit entry, because they only move messages or change nothing. An import is audited once, by
/// `ImportMetadata`.
const NOT_AUDITED: &str = "Acknowledge AppendToStream BatchCommitTransactions BatchSendRequests BatchValues \
    CommitTransaction DecodeMessages DeleteValue GatherReplies ImportBlob ImportGroupOffsets ImportPartition \
    ModifyAckDeadline Nack PollSagaSteps Publish PublishBlob PublishStream Pull PutValue Reply ReportSagaStep \
    SendRequest StartSaga Subscribe TakeSagaStep TestFilter TestRoute";

const READING_PREFIXES: [&str; 12] = [
    "Diagnose",
    "Export",
    "Get",
    "List",
    "Plan",
    "Preview",
    "Read",
    "Snapshot",
    "TestPermission",
    "Trace",
    "Watch",
    "WhoAmI",
];

#[test]
fn every_rpc_that_is_not_a_read_is_listed_as_audited_or_exempt() {
    let audited = AUDITED.iter().map(|(rpc, ..)| *rpc).chain(AUDITED_ELSEWHERE.iter().copied());
    let listed: BTreeSet<String> = audited.chain(NOT_AUDITED.split_whitespace()).map(str::to_owned).collect();
    let native = methods().into_iter().filter(|method| method.full_name().starts_with("quorate."));
    let names = native.map(|method| method.name().to_owned());
    let changing: BTreeSet<_> = names.filter(|name| !READING_PREFIXES.iter().any(|it| name.starts_with(it))).collect();
    assert_eq!(Vec::from_iter(changing.symmetric_difference(&listed)), Vec::<&String>::new());
}

#[test]
fn each_audited_call_leaves_an_entry_that_says_what_it_changed() {
    let teams = Teams::start(4);
    let home = teams.0.user().home();
    for (file, text) in [("any.json", "{}"), ("number.json", r#"{"type": "number"}"#), ("password", "a long password")]
    {
        fs::write(home.join(file), text).unwrap();
    }
    let mut seen = 0;
    for (rpc, line, action, detail) in AUDITED {
        let script = format!("Q='quorate --key-file admin.key'; $Q {line}");
        typed(&teams.0, home, &script).ok();
        eventually(&format!("{rpc} has the entry {action} with {detail:?}"), || {
            let entries = teams.by("admin", "read _audit --from earliest --exit -o raw").ok().objects();
            let is_expected = |entry: &Value| {
                entry["caller"] == "key:admin"
                    && entry["action"] == *action
                    && entry["detail"].as_str().unwrap().contains(detail)
            };
            seen += entries[seen..].iter().position(is_expected)? + 1;
            Some(())
        });
    }
}
