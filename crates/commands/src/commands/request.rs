//! `quorate request` and `quorate reply`: send and answer requests.

use crate::connect::Connect;
use crate::failure::Failure;
use crate::output::{Format, Output, print_document};
use crate::stop;
use crate::terminal::{notice, write_raw};
use crate::values::pair;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use clap::Args;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use quorate_client::{Reply, Request};
use quorate_model::limits::REQUEST_BYTES_MAX;
use serde::Serialize;
use std::collections::BTreeMap;
use std::io::{Read as _, Write as _};
use std::process::Stdio;
use std::sync::Arc;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::{Child, Command};

/// Maximum number of bytes of the command's standard error that are returned to the requester.
const ERROR_BYTES_MAX: u64 = 64 * 1024;

/// The longest time that a node waits for a reply.
const TIMEOUT_MAX: std::time::Duration = std::time::Duration::from_secs(30);

/// Send a request to a program that answers this name, and print its reply
///
/// Nothing is stored, and without --retry-elsewhere a request is executed at most once. --timeout sets how long to
/// wait, up to 30s. `quorate reply` answers requests.
#[derive(Debug, Args)]
pub(crate) struct SendRequest {
    /// Name of the request
    name: String,
    /// Data of the request [default: standard input]
    data: Option<String>,
    /// Attribute of the request; may be repeated
    #[arg(short = 'H', long = "attribute", value_name = "KEY=VALUE", value_parser = pair)]
    attributes: Vec<(String, String)>,
    /// Send it to every replier, and print all replies. Fails if one is missing
    #[arg(long, conflicts_with = "replies")]
    all: bool,
    /// Send it to every replier, and print this number of replies, the fastest. Fails if there are fewer
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..=1000))]
    replies: Option<u32>,
    /// If the replier fails the request or is lost, send it once more, to another one. It may then be executed twice
    #[arg(long, conflicts_with_all = ["all", "replies"])]
    retry_elsewhere: bool,
}

/// Answer requests with the output of a command, until Ctrl-C
///
/// The command gets the data of the request on its standard input, and its attributes as environment variables
/// ATTRIBUTE_NAME, in capitals. If it fails, the sender gets REQUEST_FAILED with what the command wrote to its standard
/// error.
#[derive(Debug, Args)]
pub(crate) struct AnswerRequests {
    /// Name of the requests
    name: String,
    /// Shell command that answers a request
    #[arg(long, value_name = "COMMAND")]
    exec: String,
    /// Maximum number of requests that are answered at the same time
    #[arg(long, value_name = "COUNT", default_value_t = 4, value_parser = clap::value_parser!(u32).range(1..=1000))]
    concurrency: u32,
}

#[derive(Serialize)]
struct ReplyRow {
    attributes: BTreeMap<String, String>,
    #[serde(flatten)]
    data: BTreeMap<&'static str, String>,
}

impl SendRequest {
    pub(crate) async fn run(&self, connect: &Connect, output: Output) -> Result<(), Failure> {
        let data = match &self.data {
            Some(data) => data.clone().into_bytes(),
            None => {
                let mut data = Vec::new();
                std::io::stdin().read_to_end(&mut data)?;
                data
            }
        };

        if connect.timeout() > TIMEOUT_MAX {
            notice!("warning: --timeout is shortened to {TIMEOUT_MAX:?}, the limit for a request");
        }
        let request = connect.client()?.request(&self.name, data).timeout(connect.timeout());
        let request = self.attributes.iter().fold(request, |request, (name, value)| request.attribute(name, value));
        if !self.all && self.replies.is_none() {
            let request = if self.retry_elsewhere { request.retry_elsewhere() } else { request };
            return print(request.await?, output);
        }

        let gathered = request.gather(self.replies).await?;
        let count = gathered.replies.len();
        let failed = gathered.errors.len();
        let silent = gathered.unanswered;
        gathered.replies.into_iter().try_for_each(|reply| print(reply, output))?;
        gathered.errors.iter().for_each(|error| notice!("warning: {error}"));

        let asked = count + failed + silent as usize;
        let wanted = self.replies.map_or(asked, |wanted| wanted as usize);
        if count < wanted {
            return Err(Failure::new(format!(
                "{count} of {wanted} replies: {failed} failed, {silent} didn't come in time; repliers asked: {asked}"
            )));
        }
        Ok(())
    }
}

fn print(Reply { data, attributes }: Reply, output: Output) -> Result<(), Failure> {
    if output.format == Format::Raw {
        let mut out = std::io::stdout().lock();
        return Ok(write_raw(&mut out, &data).and_then(|()| out.flush())?);
    }
    if output.format == Format::Text {
        return print_document(&String::from_utf8_lossy(data.strip_suffix(b"\n").unwrap_or(&data)));
    }
    let row = match str::from_utf8(&data) {
        Ok(text) => ("data", text.to_owned()),
        Err(_) => ("data_base64", STANDARD.encode(&data)),
    };
    let row = ReplyRow { attributes, data: BTreeMap::from([row]) };
    output.object(&row)
}

impl AnswerRequests {
    pub(crate) async fn run(&self, connect: &Connect) -> Result<(), Failure> {
        let client = connect.client()?;
        client.cluster().reach().await?;
        let replier = client.replier(&self.name).concurrency(self.concurrency).patience(connect.timeout());
        let command: Arc<str> = self.exec.as_str().into();
        let stopping = stop::requested()?;
        let answering = replier.run(|request| answer(Arc::clone(&command), request));
        tokio::pin!(answering);
        tokio::select! {
            ended = &mut answering => return Ok(ended?),
            () = stopping => replier.close(),
        }
        tokio::select! {
            ended = answering => Ok(ended?),
            () = stop::requested()? => Err(Failure::new("stopped while requests were being answered")),
        }
    }
}

/// Runs the command, and returns its output or why it failed. The command is killed once the request's timeout has
/// passed, because its sender no longer waits.
async fn answer(command: Arc<str>, request: Request) -> Result<Vec<u8>, String> {
    let time = request.timeout;
    let answered = tokio::time::timeout(time, execute(command, request)).await;
    answered.unwrap_or_else(|_| Err(format!("the command took longer than {time:?}")))
}

async fn execute(command: Arc<str>, request: Request) -> Result<Vec<u8>, String> {
    let variables = request.attributes.iter().map(|(name, value)| {
        let name: String =
            name.chars().map(|letter| if letter.is_ascii_alphanumeric() { letter } else { '_' }).collect();
        (format!("ATTRIBUTE_{}", name.to_ascii_uppercase()), value)
    });
    let mut child = Command::new("sh");
    // A separate process group keeps the terminal's Ctrl-C from reaching the command.
    child.arg("-c").arg(&*command).envs(variables).process_group(0);
    child.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut group = ProcessGroup(child.spawn().map_err(|error| format!("sh: {error}"))?);
    communicate(&mut group.0, &request.data).await.map_err(|error| error.to_string())
}

/// Feeds a command its input, and returns its output once it has succeeded.
async fn communicate(child: &mut Child, input: &[u8]) -> std::io::Result<Vec<u8>> {
    let (Some(mut stdin), Some(stdout), Some(mut stderr)) =
        (child.stdin.take(), child.stdout.take(), child.stderr.take())
    else {
        return Err(std::io::Error::other("the command has no pipes"));
    };

    let mut output = Vec::new();
    let mut errors = Vec::new();
    let writing = async move {
        // An error is ignored, because a command may exit without reading its input.
        let _ = stdin.write_all(input).await;
        Ok(())
    };
    let reading = async {
        if stdout.take(REQUEST_BYTES_MAX as u64 + 1).read_to_end(&mut output).await? > REQUEST_BYTES_MAX {
            return Err(std::io::Error::other(format!(
                "the command's output is too long; the limit is {REQUEST_BYTES_MAX} bytes"
            )));
        }
        Ok(())
    };
    let reading_errors = async {
        (&mut stderr).take(ERROR_BYTES_MAX).read_to_end(&mut errors).await?;
        tokio::io::copy(&mut stderr, &mut tokio::io::sink()).await
    };
    tokio::try_join!(writing, reading, reading_errors)?;

    let status = child.wait().await?;
    if status.success() {
        return Ok(output);
    }
    let error_text = String::from_utf8_lossy(&errors).trim().to_owned();
    Err(std::io::Error::other(if error_text.is_empty() { format!("the command failed: {status}") } else { error_text }))
}

/// The leader of a process group. Dropping it before it has been waited for kills the whole group.
struct ProcessGroup(Child);

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        if let Some(leader) = self.0.id().and_then(|id| i32::try_from(id).ok()) {
            // An error is ignored: it only means that all processes of the group have exited.
            let _ = killpg(Pid::from_raw(leader), Signal::SIGKILL);
        }
    }
}
