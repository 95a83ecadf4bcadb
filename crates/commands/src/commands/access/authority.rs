//! `quorate access ca`: prints and rotates the cluster's own certificate authority (CA).

use std::time::Duration;

use quorate_client::{Access, AccessMode};
use serde::Serialize;
use tokio::time::{Instant, sleep};

use crate::failure::Failure;
use crate::output::{Output, split_lines};
use crate::terminal::notice;

/// Interval between polls for the cluster's CA certificate.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Serialize)]
struct CertificateRow {
    certificate: String,
}

pub(super) async fn show(access: &Access, time_limit: Duration, output: Output) -> Result<(), Failure> {
    print(wait_for_certificate(access, time_limit).await?, output)
}

pub(super) async fn rotate(access: &Access, finish: bool, output: Output) -> Result<(), Failure> {
    let certificate = access.rotate_authority(finish).await?;
    let next_step = if finish {
        "once nodes have new certificates, in seconds, give clients what `quorate access ca` prints: they still trust \
         the former authority"
    } else {
        "give these certificates to all clients (--ca-file), then run `quorate access ca rotate --finish`"
    };
    notice!("note: {next_step}");
    print(certificate, output)
}

fn print(certificate: String, output: Output) -> Result<(), Failure> {
    let row = CertificateRow { certificate };
    output.lines(&row, || split_lines(row.certificate.trim_end()))
}

/// Waits for the cluster's CA certificate, which is created shortly after the mode first becomes `observed`.
async fn wait_for_certificate(access: &Access, time_limit: Duration) -> Result<String, Failure> {
    let deadline = Instant::now() + time_limit;
    loop {
        let settings = access.get().await?;
        if let Some(certificate) = settings.authority {
            return Ok(certificate);
        }
        if settings.mode == Some(AccessMode::Open) || Instant::now() >= deadline {
            return Err(Failure::new("the cluster has no certificates of its own yet").advise(
                "it gets them within seconds after `quorate access mode observed`, once all nodes are running",
            ));
        }
        sleep(POLL_INTERVAL).await;
    }
}
