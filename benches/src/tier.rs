//! The tier: one partition is read and moved while it is local, and again when most of it is in MinIO.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use clap::Args;
use futures::TryStreamExt;
use quorate_client::{Client, LocalRetention, Message, Start, TopicSpec, TopicUpdate};

use crate::cluster::build_of;
use crate::failure::Failure;
use crate::figures::markdown;
use crate::processes::{Processes, free_ports};
use crate::usage::Usage;

const TOPIC: &str = "history";
const MESSAGES_PER_MIB: u64 = 1_024;
/// MinIO's user and password.
const CREDENTIAL: &str = "benchmark";

/// Options of the measurement.
#[derive(Debug, Args)]
pub struct Tier {
    /// The size of the history, in messages of 1 KiB that don't compress. A sixteenth more stays local
    #[arg(long, default_value_t = 1_024, value_parser = clap::value_parser!(u64).range(16..=1 << 20))]
    mib: u64,
    /// The latency that is added to each request to the bucket
    #[arg(long, default_value_t = 50)]
    latency_ms: u64,
    /// The MinIO server
    #[arg(long, default_value = "minio", value_name = "FILE")]
    minio: PathBuf,
}

struct Running<'a> {
    quorate: &'a Path,
    server: String,
    client: Client,
    /// MinIO's, and then those of the nodes.
    pids: Vec<i32>,
    _processes: Processes,
}

impl Tier {
    /// Measures and prints a table.
    ///
    /// # Errors
    /// If a process can't be started, a call fails, or a read lacks a message.
    pub async fn run(&self, quorate: &Path) -> Result<(), Failure> {
        println!("{}; {} MiB, {} ms to the bucket\n", build_of(quorate)?, self.mib, self.latency_ms);
        let running = self.start(quorate).await?;
        let topics = running.client.topics();
        let mib = self.mib;
        topics.create(TopicSpec::named(TOPIC)).await?;

        let mut rows = vec![running.measure("publish", mib, running.publish(mib)).await?];
        rows.push(running.measure("read, local", mib, running.read(mib, 1)).await?);
        let whole = running.rebuild_replica().await?;

        let upload = async {
            let at_once = Some(LocalRetention { age: Some(Duration::ZERO), bytes: None });
            topics.clone().with_local_retention(at_once).update(TOPIC, TopicUpdate::default()).await?;
            while topics.get(TOPIC).await?.cleanup.remove(&0).and_then(|it| it.tier).is_none_or(|it| it.local_bytes > 0)
            {
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
            Ok(())
        };
        rows.push(running.measure("upload and read back", mib, upload).await?);
        topics.clone().with_local_retention(None).update(TOPIC, TopicUpdate::default()).await?;

        rows.push(running.measure("read, cold", mib, running.read(mib, 1)).await?);
        rows.push(running.measure("read, cold, 16 readers", mib, running.read(mib, 16)).await?);
        running.publish(mib / 16).await?;
        let local = running.rebuild_replica().await?;

        println!("{}", markdown(&["", "MiB/s", "leader's processor ms/MiB", "leader's peak MiB"], &rows));
        println!("new replica, all local: {whole}\nnew replica, {} MiB local: {local}", mib / 16);
        Ok(())
    }

    /// Starts MinIO with the bucket `history`, and waits until it listens.
    async fn start_minio(&self, processes: &mut Processes, port: u16) -> Result<(), Failure> {
        let home = processes.directory().to_owned();
        std::fs::create_dir_all(home.join("objects/history"))?;

        let mut minio = Command::new(&self.minio);
        minio
            .args(["server", "--quiet", "--address", &format!("127.0.0.1:{port}")])
            .arg(home.join("objects"))
            .env("HOME", &home);
        minio.envs([
            ("MINIO_ROOT_USER", CREDENTIAL),
            ("MINIO_ROOT_PASSWORD", CREDENTIAL),
            ("MINIO_BROWSER", "off"),
            ("MINIO_UPDATE", "off"),
        ]);
        processes.start("minio", &mut minio)?;
        processes.wait_for_port("minio", port).await?;
        Ok(())
    }

    async fn start<'a>(&self, quorate: &'a Path) -> Result<Running<'a>, Failure> {
        let mut processes = Processes::new()?;
        let [minio_port, ports @ ..] = free_ports::<7>()?;
        let address = |port: u16| format!("127.0.0.1:{port}");
        let home = processes.directory().to_owned();
        self.start_minio(&mut processes, minio_port).await?;

        let endpoint = address(crate::distance::proxy(minio_port, Duration::from_millis(self.latency_ms)).await?);
        let voters = Vec::from_iter((1..=3).map(|id| format!("{id}={}", address(ports[id + 2])))).join(",");
        for id in 1..=3 {
            let settings = [
                format!("node.id={id}"),
                format!("node.data_dir={}/{id}", home.display()),
                format!("listen.client={}", address(ports[id - 1])),
                format!("listen.peer={}", address(ports[id + 2])),
                format!("cluster.voters={voters}"),
            ];
            let settings = settings.iter().map(String::as_str).chain([
                "cluster.name=tier",
                "listen.metrics=",
                "tier.store=s3://history",
            ]);

            let mut node = Command::new(quorate);
            node.arg("server")
                .args(settings.flat_map(|it| ["--set", it]))
                .env_clear()
                .env("AWS_ENDPOINT_URL", format!("http://{endpoint}"));
            node.envs([
                ("AWS_ACCESS_KEY_ID", CREDENTIAL),
                ("AWS_SECRET_ACCESS_KEY", CREDENTIAL),
                ("AWS_ALLOW_HTTP", "true"),
            ]);
            processes.start(&format!("node-{id}"), &mut node)?;
            processes.wait_for_port(&format!("node-{id}"), ports[id - 1]).await?;
        }

        let server = address(ports[0]);
        let client = Client::builder().servers([server.clone()]).build()?;
        let running = Running { quorate, server, client, pids: processes.started(), _processes: processes };
        running.command("cluster health --wait").await.map(|()| running)
    }
}

impl Running<'_> {
    async fn command(&self, line: &str) -> Result<(), Failure> {
        let output = tokio::process::Command::new(self.quorate)
            .args(["--server", &self.server])
            .args(line.split(' '))
            .output()
            .await?;
        output.status.success().then_some(()).ok_or_else(|| Failure::new(String::from_utf8_lossy(&output.stderr)))
    }

    async fn leader(&self) -> Result<usize, Failure> {
        let leader = self.client.topics().get(TOPIC).await?.partition_status[0].leader;
        leader.and_then(|node| node.try_into().ok()).ok_or_else(|| Failure::new("the partition has no leader"))
    }

    async fn measure(
        &self,
        name: &str,
        mib: u64,
        work: impl Future<Output = Result<(), Failure>>,
    ) -> Result<Vec<String>, Failure> {
        let pid = self.pids[self.leader().await?];
        let began = Instant::now();
        let before = Usage::of(pid)?;
        let mut peak_kib = 0;
        let mut work = std::pin::pin!(work);
        while tokio::time::timeout(Duration::from_millis(50), &mut work).await.ok().transpose()?.is_none() {
            peak_kib = Usage::of(pid)?.resident_kib.max(peak_kib);
        }
        let rate = mib as f64 / began.elapsed().as_secs_f64();
        let cpu = Usage::of(pid)?.cpu.saturating_sub(before.cpu);
        let cpu_ms = 1_000.0 * cpu.as_secs_f64() / mib as f64;
        Ok(vec![name.to_owned(), format!("{rate:.0}"), format!("{cpu_ms:.1}"), (peak_kib >> 10).to_string()])
    }

    async fn publish(&self, mib: u64) -> Result<(), Failure> {
        let publisher = self.client.publisher(TOPIC).build().await?;
        let message = |_| Message::new(Vec::from_iter((0..128).flat_map(|_| fastrand::u64(..).to_le_bytes())));
        for _ in 0..mib {
            for outcome in publisher.publish_all((0..MESSAGES_PER_MIB).map(message)).await {
                outcome.map_err(|error| error.error().clone())?;
            }
        }
        Ok(())
    }

    /// Each reader takes an equal part.
    async fn read(&self, mib: u64, readers: u64) -> Result<(), Failure> {
        let part = mib * MESSAGES_PER_MIB / readers;
        let reads = (0..readers).map(async |number| {
            let mut reader = self.client.reader(TOPIC).from(Start::Offset(number * part)).stop_at_end().build().await?;
            for offset in number * part..(number + 1) * part {
                reader
                    .try_next()
                    .await?
                    .filter(|it| it.offset == offset)
                    .ok_or_else(|| Failure::new(format!("offset {offset} is missing")))?;
            }
            Ok(())
        });
        futures::future::try_join_all(reads).await.map(drop)
    }

    /// Replaces a follower by a new replica on its node. Describes the time, and the bytes that this node writes.
    async fn rebuild_replica(&self) -> Result<String, Failure> {
        let node = self.leader().await? % 3 + 1;
        let written = || -> Result<u64, Failure> {
            let counters = std::fs::read_to_string(format!("/proc/{}/io", self.pids[node]))?;
            let bytes = counters.lines().find_map(|line| line.strip_prefix("wchar: ")?.parse().ok());
            bytes.ok_or_else(|| Failure::new("the kernel doesn't count written bytes"))
        };
        loop {
            let began = Instant::now();
            let before = written()?;
            match self.command(&format!("partition move {TOPIC} 0 --from {node} --to {node}")).await {
                Err(refusal) if refusal.to_string().contains("still verifying") => {}
                moved => {
                    return moved
                        .and_then(|()| written())
                        .map(|after| format!("{} MiB written in {:.1?}", (after - before) >> 20, began.elapsed()));
                }
            }
        }
    }
}
