//! `quorate ledger`: tamper-evident topics.

mod run;

use crate::connect::Connect;
use crate::failure::Failure;
use crate::output::{Output, print_line};
use crate::secret_file::SecretFile;
use crate::terminal::escape_json;
use crate::text_file;
use crate::values::exact_time;
use clap::{Args, Subcommand};
use quorate_archive::Store;
use quorate_archive::ledger::{self, Audit, Checkpoint, Key, KeyFiles, Proof};
use serde_json::json;
use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

/// The limit on the key files, checkpoints and proofs that are read. It fits a proof of the largest message, with a
/// margin.
const FILE_BYTES_MAX: u64 = 32 << 20;

#[derive(Debug, Subcommand)]
pub(crate) enum LedgerCommand {
    /// Create a ledger's key as three files: FILE signs, its .audit sibling proves and audits, and .pub verifies
    Keygen {
        /// Name of the key, which appears in every checkpoint, such as example.com/ledger
        name: String,
        /// File for the private key
        #[arg(long, default_value = "ledger.key")]
        file: PathBuf,
    },
    Run(run::Run),
    /// Print a proof, as JSON, that a message is in its signed topic. The proof contains the message
    Prove {
        /// Message id, as printed by `quorate pub` and `quorate read -o json`
        message_id: String,
        #[command(flatten)]
        ledger: Ledger,
        /// Earlier checkpoint or proof of the same partition; also prove that the ledger has only grown since
        #[arg(long, value_name = "FILE")]
        since: Option<PathBuf>,
    },
    /// Verify a proof and print its message; needs no cluster and no store
    Verify {
        /// Output of `quorate ledger prove`
        proof: PathBuf,
        /// Public key of the ledger
        #[arg(long, value_name = "FILE")]
        key: PathBuf,
        /// Earlier checkpoint or proof that the proof's checkpoint must extend; `prove` needs the same option
        #[arg(long, value_name = "FILE")]
        since: Option<PathBuf>,
    },
    /// Compare the messages that a topic holds now with its ledger
    ///
    /// The exit code is 1 if messages were changed or the log was cut short, and 3 if some were deleted or missed.
    Audit {
        /// Topic to audit
        topic: String,
        #[command(flatten)]
        ledger: Ledger,
        /// Earlier checkpoint or proof that the ledger must extend; may be repeated
        #[arg(long, value_name = "FILE")]
        since: Vec<PathBuf>,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Ledger {
    /// The ledger's directory, or s3://BUCKET/PREFIX, gs://… or az://… with the same environment as for backups
    #[arg(long, value_name = "LOCATION")]
    store: String,
    /// Key file: the private key for `run`; that or the audit key for `prove` and `audit`
    #[arg(long, value_name = "FILE")]
    key: PathBuf,
}

impl LedgerCommand {
    pub(crate) async fn run(&self, connect: &Connect, output: Output) -> Result<(), Failure> {
        match self {
            Self::Keygen { name, file } => keygen(name, file, output),
            Self::Run(run) => run.run(connect, output).await,
            Self::Prove { message_id, ledger, since } => {
                let key = read_key(&ledger.key)?;
                let store = Store::open(&ledger.store)?;
                let since = since.as_ref().map(|path| read_checkpoint(path, &key)).transpose()?;
                let proof = ledger::prove(&connect.client()?, &store, &key, message_id, since.as_ref()).await?;
                if output.is_json() {
                    return output.object(&proof);
                }
                let json = serde_json::to_string_pretty(&proof).map_err(std::io::Error::from)?;
                json.lines().try_for_each(|line| print_line(&escape_json(line)))
            }
            Self::Verify { proof, key, since } => verify(proof, &read_key(key)?, since.as_deref(), output),
            Self::Audit { topic, ledger, since } => {
                let key = read_key(&ledger.key)?;
                let store = Store::open(&ledger.store)?;
                let since: Vec<_> = since.iter().map(|path| read_checkpoint(path, &key)).collect::<Result<_, _>>()?;
                report(&ledger::audit(&connect.client()?, &store, &key, topic, &since).await?, output)
            }
        }
    }
}

fn keygen(name: &str, private: &Path, output: Output) -> Result<(), Failure> {
    let keys = KeyFiles::generate(name).map_err(|error| Failure::usage(error.to_string()))?;
    let audit = private.with_extension("audit");
    let public = private.with_extension("pub");
    let files = [SecretFile::new(private)?, SecretFile::new(&audit)?, SecretFile::new(&public)?];
    for (file, content) in files.into_iter().zip([&keys.private, &keys.audit, &keys.public]) {
        file.write(content)?;
    }
    fs::set_permissions(&public, Permissions::from_mode(0o644))?;
    let [private, audit, public] = [private, &audit, &public].map(|path| path.display().to_string());
    let object = json!({ "private_file": private, "audit_file": audit, "public_file": public, "key": keys.public });
    output.result(&object, || format!("created {private} to sign, {audit} to prove and audit, and {public} to verify"))
}

fn verify(path: &Path, key: &Key, since: Option<&Path>, output: Output) -> Result<(), Failure> {
    let since = since.map(|path| read_checkpoint(path, key)).transpose()?;
    let proof = parse_proof(&read_text(path)?, path)?;
    let checkpoint = proof.verify(key, since.as_ref()).map_err(|error| Failure::from(error).during(path.display()))?;
    let Proof { message_id, topic, partition, offset, message, .. } = &proof;
    let object = json!({
        "message_id": message_id, "topic": topic, "partition": partition, "offset": offset, "message": message,
        "signed_end_offset": checkpoint.end_offset(), "extends_end_offset": since.as_ref().map(Checkpoint::end_offset),
    });
    output.lines(&object, || {
        let mut lines = vec![format!("verified: message {message_id} is at offset {offset} of {topic}/{partition}")];
        lines.extend(since.as_ref().map(|_| "the ledger has only grown since the earlier checkpoint".to_owned()));
        lines.push(format!("published: {}", exact_time(message.publish_time_ms)));
        let optional = [("publisher", &message.publisher_id), ("ordering key", &message.ordering_key)];
        lines
            .extend(optional.iter().filter(|(_, text)| !text.is_empty()).map(|(name, text)| format!("{name}: {text}")));
        lines.extend(message.attributes.iter().map(|(name, value)| format!("attribute: {name}={value}")));
        lines.push(format!("data: {}", String::from_utf8_lossy(&message.data)));
        lines
    })
}

fn report(audits: &[Audit], output: Output) -> Result<(), Failure> {
    let header = [
        "partition",
        "intact",
        "changed",
        "truncated",
        "deleted",
        "missed",
        "reappeared",
        "expired",
        "unsigned",
        "aborted",
    ];
    output.list(&header, audits, |it| {
        let [changed, truncated, deleted, missed, reappeared] =
            [&it.changed, &it.truncated, &it.deleted, &it.missed, &it.reappeared].map(|offsets| offsets.count);
        let row = [
            it.partition.into(),
            it.intact,
            changed,
            truncated,
            deleted,
            missed,
            reappeared,
            it.expired,
            it.unsigned,
            it.aborted.count,
        ];
        row.iter().map(u64::to_string).collect()
    })?;

    let contradictions: Vec<_> = audits.iter().filter_map(Audit::contradiction).collect();
    let gaps: Vec<_> = audits.iter().filter_map(Audit::gaps).collect();
    if !contradictions.is_empty() {
        let advice = "the topic is not what was signed; keep the ledger and the backups as evidence";
        return Err(Failure::new([contradictions, gaps].concat().join("\n")).advise(advice));
    }
    if gaps.is_empty() {
        return Ok(());
    }
    Err(Failure::partial(gaps.join("\n")).advise("these messages can't be compared; all other signed ones are intact"))
}

fn read_text(path: &Path) -> Result<String, Failure> {
    let failed = |why: String| Failure::new(why).during(path.display());
    let file = File::open(path).map_err(|error| failed(error.to_string()))?;
    text_file::read_from(file, FILE_BYTES_MAX).map_err(failed)
}

fn read_key(path: &Path) -> Result<Key, Failure> {
    Key::parse(&read_text(path)?).map_err(|error| Failure::from(error).during(path.display()))
}

fn parse_proof(text: &str, path: &Path) -> Result<Proof, Failure> {
    serde_json::from_str(text).map_err(|error| Failure::new(format!("{} is no proof: {error}", path.display())))
}

/// Reads a checkpoint file, or the checkpoint of a proof.
fn read_checkpoint(path: &Path, key: &Key) -> Result<Checkpoint, Failure> {
    let text = read_text(path)?;
    let note = if text.trim_start().starts_with('{') {
        parse_proof(&text, path)?.checkpoint
    } else {
        // Editors and mail programs change line ends and trailing blanks, which a checkpoint never depends on.
        text.trim().lines().flat_map(|line| [line.trim_end(), "\n"]).collect()
    };
    Checkpoint::open(&note, key).map_err(|error| Failure::from(error).during(path.display()))
}
