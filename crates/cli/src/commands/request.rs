//! `quorate request` and `quorate reply`: a question to another program, and the program that answers it.

use crate::connect::Connect;
use crate::failure::Failure;
use crate::output::{Output, plain};
use crate::stop;
use crate::values::pair;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use clap::Args;
use quorate_client::{Reply, Request};
use serde::Serialize;
use std::collections::BTreeMap;
use std::io::Read as _;
use std::process::Stdio;
use std::sync::Arc;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;

/// Send a request to a program that answers this name, and print its reply
///
/// Nothing is stored, and a request is executed at most once: --timeout says how long to wait. `quorate reply` answers requests.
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
}

/// Answer requests with the output of a command, until Ctrl-C
///
/// The command gets the data of the request on its standard input, and its attributes as environment variables ATTRIBUTE_NAME, in capitals. If
/// it fails, the sender gets REQUEST_FAILED with what the command wrote to its standard error.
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
        let request = connect.client()?.request(&self.name, data).timeout(connect.timeout());
        let request = self.attributes.iter().fold(request, |request, (name, value)| request.attribute(name, value));
        if !self.all && self.replies.is_none() {
            return print(request.await?, output);
        }
        let gathered = request.gather(self.replies).await?;
        let (count, failed, silent) = (gathered.replies.len(), gathered.errors.len(), gathered.unanswered);
        gathered.replies.into_iter().try_for_each(|reply| print(reply, output))?;
        gathered.errors.iter().for_each(|error| eprintln!("warning: {}", plain(error)));
        let wanted = self.replies.map_or(count + failed + silent as usize, |wanted| wanted as usize);
        if count < wanted {
            return Err(Failure::new(format!(
                "{count} of {wanted} replies: {failed} failed, {silent} didn't come in time"
            )));
        }
        Ok(())
    }
}

fn print(Reply { data, attributes }: Reply, output: Output) -> Result<(), Failure> {
    let row = match str::from_utf8(&data) {
        Ok(text) => ("data", text.to_owned()),
        Err(_) => ("data_base64", STANDARD.encode(&data)),
    };
    let row = ReplyRow { attributes, data: BTreeMap::from([row]) };
    output.result(&row, || String::from_utf8_lossy(data.strip_suffix(b"\n").unwrap_or(&data)).into_owned())
}

impl AnswerRequests {
    pub(crate) async fn run(&self, connect: &Connect) -> Result<(), Failure> {
        let replier = connect.client()?.replier(&self.name).concurrency(self.concurrency);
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

/// Runs the command and returns its output, or why it failed. Kills it when the sender of the request has stopped waiting.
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
    child.arg("-c").arg(&*command).envs(variables).kill_on_drop(true);
    child.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = child.spawn().map_err(|error| format!("sh: {error}"))?;
    let mut stdin = child.stdin.take().ok_or("the command has no standard input")?;
    // A command needn't read what it is given.
    let (_, ended) = tokio::join!(
        async move {
            let written = stdin.write_all(&request.data).await;
            drop(stdin);
            written
        },
        child.wait_with_output()
    );
    let ended = ended.map_err(|error| error.to_string())?;
    if ended.status.success() {
        return Ok(ended.stdout);
    }
    let said = String::from_utf8_lossy(&ended.stderr).trim().to_owned();
    Err(if said.is_empty() { format!("the command failed: {}", ended.status) } else { said })
}
