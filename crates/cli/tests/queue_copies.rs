//! Backups and mirrors of a queue while it removes messages. A queue is a topic that removes each message (a *job*)
//! once all subscriptions have acknowledged it.

#![allow(clippy::unwrap_used)]

use std::sync::Arc;

use quorate_archive::{Store, backup};
use quorate_client::{Client, Message, tcp_connector};
use quorate_model::ClusterMap;
use quorate_proto::v1::{ExportMetadataRequest, ImportPartitionRequest};
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;

use crate::disasters::wait_for_sync;
use crate::support::{Cluster, eventually, shell};

const JOBS: u64 = 400;
const JOB_BYTES: usize = 50_000;

fn partition(cluster: &Cluster) -> Value {
    cluster.line("topic get jobs -o json").ok().object()["partition_status"][0].clone()
}

/// Returns a client behind a proxy that takes a permit from `bytes` for each byte of a response. The client stalls
/// while there are no permits.
async fn limited_client(cluster: &Cluster, bytes: Arc<Semaphore>) -> Client {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let node = cluster.node(1).client.clone();
    let address = listener.local_addr().unwrap().to_string();
    let dial = tcp_connector();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let (mut from_client, mut to_client) = client.into_split();
            let (mut from_node, mut to_node) = TcpStream::connect(&node).await.unwrap().into_split();
            tokio::spawn(async move { tokio::io::copy(&mut from_client, &mut to_node).await });
            let bytes = Arc::clone(&bytes);
            let mut piece = vec![0; 10_000];
            tokio::spawn(async move {
                while let Ok(read @ 1..) = from_node.read(&mut piece).await {
                    bytes.acquire_many(read.try_into().unwrap()).await.unwrap().forget();
                    to_client.write_all(&piece[..read]).await?;
                }
                std::io::Result::Ok(())
            });
        }
    });
    Client::builder().servers(cluster.servers()).connector(Arc::new(move |_| dial(address.clone()))).build().unwrap()
}

/// Acknowledges all jobs while a backup stalls in its first page, and restores that backup. Returns the numbers of
/// acknowledged and of waiting jobs in the restored queue. With `hold_yields`, a size limit makes the queue remove the
/// jobs that it was keeping for the backup.
async fn back_up_while_draining(hold_yields: bool) -> (u64, u64) {
    let source = Cluster::start(1);
    let target = Cluster::start(1);
    source.line("topic create jobs --queue --retention-acknowledged 0s").ok();
    source.line("subscription create workers --topic jobs").ok();
    let job = |_| Message::new(Vec::from_iter(std::iter::repeat_with(|| fastrand::u8(..)).take(JOB_BYTES)));
    let outcomes = source.client().publisher("jobs").build().await.unwrap().publish_all((0..JOBS).map(job)).await;
    assert!(outcomes.iter().all(Result::is_ok));

    let bytes = Arc::new(Semaphore::new(200_000));
    let location = source.user().home().join("b").display().to_string();
    let client = limited_client(&source, Arc::clone(&bytes)).await;
    let store = Store::create(&location).unwrap();
    let drain = || {
        eventually("the backup stalls", || (bytes.available_permits() == 0).then_some(()));
        source.line(&format!("sub workers --count {JOBS} -o raw")).ok();
        if hold_yields {
            source.line("topic update jobs --retention-bytes 100000").ok();
            eventually("the jobs are freed", || (partition(&source)["log_start_offset"] == JOBS).then_some(()));
        } else {
            eventually("the jobs are held", || (partition(&source)["cleanup"]["blocked_by"] == "export").then_some(()));
        }
        bytes.add_permits(1 << 30);
    };
    let runtime = tokio::runtime::Handle::current();
    tokio::task::block_in_place(|| {
        std::thread::scope(|scope| {
            scope.spawn(|| runtime.block_on(backup::create(&client, &store, backup::Options::default())).unwrap());
            drain();
        });
    });
    let printed = target.line(&format!("restore {location} --strict")).ok().err;
    assert!(!printed.contains("before 0.4.0"), "{printed}");
    let numbers = target.client().subscriptions().get("workers").await.unwrap().numbers();
    (numbers.acknowledged_total, numbers.backlog_messages)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_queue_keeps_the_acknowledged_jobs_that_a_running_backup_still_has_to_read() {
    assert_eq!(back_up_while_draining(false).await, (0, JOBS));
}

#[tokio::test(flavor = "multi_thread")]
async fn jobs_that_a_queue_removes_during_a_backup_are_restored_as_acknowledged() {
    assert_eq!(back_up_while_draining(true).await, (JOBS, 0), "jobs are neither handled nor waiting");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mirrored_queue_keeps_its_jobs_and_their_states_until_a_newer_sync_completes() {
    let source = Cluster::start(1);
    let target = Cluster::start(1);
    source.line("topic create jobs --queue --unhandled keep").ok();
    source.line("subscription create workers --topic jobs").ok();
    source.line("pub jobs first second").ok();
    source.line("sub workers --count 1").ok();
    let mirror = target.background(&format!("mirror run --topic jobs --from {}", source.servers().join(",")), "log");
    wait_for_sync(&target, "jobs");
    drop(mirror);
    // A mirror sends the following `ImportPartition` request if the source's log starts at a later offset than the
    // copy's. The mirror may then die before it sends the subscriptions' new positions.
    let exported = target.client().archive().export_metadata(ExportMetadataRequest::default()).await.unwrap();
    let group_id = ClusterMap::decode(&exported.cluster_map).unwrap().topic("jobs").unwrap().partitions[0].group.get();
    let request = ImportPartitionRequest { group_id, start_offset: Some(100), ..Default::default() };
    target.client().archive().import_partition(request).await.unwrap();
    target.line("mirror promote jobs").ok();
    assert_eq!(target.line("read jobs --exit -o raw").ok().text(), "first\nsecond\n", "synced jobs are dropped");
    assert_eq!(target.line("topic get jobs -o json").ok().object()["unhandled"], "keep");
    target.line("subscription delete workers --yes").ok();
    target.line("subscription create again --topic jobs --from unhandled").ok();
    assert_eq!(target.line("sub again --count 1 -o raw").ok().text(), "second\n");
}

/// Restores a backup that the command of 0.3.0 has made of a cluster of 0.5.0. It says only which messages are settled,
/// and not how they ended. Never regenerate the fixture.
///
/// The queue `jobs` has a reminder that is due in 100 years, three finished and four cancelled messages of different
/// priorities and delays, one that the filter of `workers` excludes, and one that waits. In the queue `orders`, the
/// subscription `mailer` has got its dead letter back.
fn restored_without_records() -> Cluster {
    let cluster = Cluster::start(1);
    let location = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/backup-of-0.5.0-by-0.3.0");
    let printed = cluster.run(&["restore", location, "--strict"]).ok().err;
    assert!(printed.contains("note: a command from before 0.4.0 wrote this run"), "{printed}");
    cluster
}

fn backlog(cluster: &Cluster, subscription: &str) -> Value {
    cluster.line(&format!("subscription get {subscription} -o json")).ok().object()["backlog_messages"].clone()
}

#[test]
fn a_backup_by_an_older_command_restores_no_finished_or_cancelled_job_even_after_a_seek_to_a_snapshot() {
    let cluster = restored_without_records();
    assert_eq!(backlog(&cluster, "workers"), 2, "only the reminder and the waiting job are left");

    let seek = "quorate subscription snapshot workers --file s; quorate subscription seek workers --to-snapshot s";
    shell(&cluster, cluster.user().home(), seek);
    assert_eq!(backlog(&cluster, "workers"), 2);
    assert_eq!(cluster.line("sub workers --count 1 -o raw").ok().text(), "waiting\n");
}

#[test]
fn a_queue_from_a_backup_by_an_older_command_takes_its_older_jobs_for_unhandled_and_records_new_ends() {
    let cluster = restored_without_records();
    let job = cluster.line("sub workers --count 1 -o json").ok().object();
    let status = format!("message status {} --subscription workers -o json", job["message_id"].as_str().unwrap());
    eventually("the job is done", || (cluster.line(&status).ok().object()["state"] == "done").then_some(()));
    eventually("the finished, cancelled and excluded jobs are reported", || {
        (partition(&cluster)["cleanup"]["unhandled"]["messages"] == 8).then_some(())
    });

    cluster.line("subscription delete workers --yes").ok();
    cluster.line("subscription create again --topic jobs").ok();
    assert_eq!(backlog(&cluster, "again"), 9, "only the job that was done after the restore is handled");
}

#[test]
fn a_backup_by_an_older_command_keeps_a_redrive_and_does_not_repeat_it() {
    let cluster = restored_without_records();
    assert_eq!([backlog(&cluster, "billing"), backlog(&cluster, "mailer")], [0, 1]);
    assert_eq!(cluster.line("sub mailer --count 1 -o raw").ok().text(), "redriven\n");

    cluster.line("subscription redrive mailer").ok();
    assert_eq!(backlog(&cluster, "mailer"), 0);
}
