//! The options of end-to-end encryption. Publishers *seal* messages, that is encrypt or sign them, and consumers *open*
//! them, that is verify and decrypt them.

use crate::failure::Failure;
use crate::terminal::notice;
use crate::values::counted;
use clap::{ArgGroup, Args};
use quorate_client::{ClientError, Keyring, Opener, ReceivedMessage, Sealer};
use std::path::PathBuf;

const HEADING: &str = "End-to-end encryption";

/// Errors are printed for this many messages that can't be opened. After that, only the count is printed, whenever it
/// reaches a power of two.
const SHOWN_MAX: u64 = 100;

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("sealing").args(["seal", "sign_only"]).requires("keyring").conflicts_with("blob"))]
pub(crate) struct SealOptions {
    /// Keyring file for --seal or --sign-only, from `quorate keyring create`
    #[arg(long, value_name = "FILE", requires = "sealing", help_heading = HEADING)]
    keyring: Option<PathBuf>,
    /// Encrypt the data, and sign it if the keyring has a current signer. Attributes and keys stay readable
    #[arg(long, help_heading = HEADING)]
    seal: bool,
    /// Sign the data without encrypting it
    #[arg(long, help_heading = HEADING)]
    sign_only: bool,
    /// Compress each message before sealing it; its length then depends on its content
    #[arg(long, requires = "keyring", help_heading = HEADING)]
    compress_first: bool,
}

#[derive(Debug, Args)]
pub(crate) struct OpenOptions {
    /// Verify and decrypt messages with this keyring. Those that can't be opened are reported, and the exit code is 3
    #[arg(long, value_name = "FILE", help_heading = HEADING)]
    keyring: Option<PathBuf>,
    /// Require a signature by any signer of the keyring
    #[arg(long, requires = "keyring", help_heading = HEADING)]
    signed: bool,
    /// Require a signature by this signer; may be repeated
    #[arg(long, value_name = "NAME", requires = "keyring", help_heading = HEADING)]
    signed_by: Vec<String>,
    /// Accept messages that were sealed for this topic, such as dead letters; may be repeated, and '*' is any [default:
    /// the topic that is read]
    #[arg(long, value_name = "TOPIC", requires = "keyring", help_heading = HEADING)]
    sealed_for: Vec<String>,
    /// Accept messages that are signed but not encrypted
    #[arg(long, requires = "keyring", help_heading = HEADING)]
    allow_unsealed: bool,
    /// Print messages that have no envelope, without any check
    #[arg(long, requires = "keyring", conflicts_with_all = ["signed", "signed_by"], help_heading = HEADING)]
    allow_plain: bool,
}

/// Counts the messages that couldn't be opened.
#[derive(Debug, Default)]
pub(crate) struct Rejections(u64);

impl SealOptions {
    pub(crate) fn sealer(&self) -> Result<Option<Sealer>, Failure> {
        let Some(path) = &self.keyring else { return Ok(None) };
        let sealer = Sealer::new(Keyring::open(path)?);
        let sealer = if self.sign_only { sealer.sign_only() } else { sealer };
        Ok(Some(if self.compress_first { sealer.compress() } else { sealer }))
    }
}

impl OpenOptions {
    pub(crate) fn opener(&self) -> Result<Option<Opener>, Failure> {
        let Some(path) = &self.keyring else { return Ok(None) };
        let mut opener = Opener::new(Keyring::open(path)?);
        if !self.signed_by.is_empty() {
            opener = opener.signed_by(&self.signed_by);
        } else if self.signed {
            opener = opener.signed();
        }
        if self.sealed_for.iter().any(|topic| topic == "*") {
            opener = opener.any_topic();
        } else if !self.sealed_for.is_empty() {
            opener = opener.from_topics(&self.sealed_for);
        }
        if self.allow_unsealed {
            opener = opener.allow_unsealed();
        }
        Ok(Some(if self.allow_plain { opener.allow_plain() } else { opener }))
    }
}

impl Rejections {
    pub(crate) fn report(&mut self, message: &ReceivedMessage, error: &ClientError) {
        self.0 += 1;
        if self.0 <= SHOWN_MAX {
            notice!("{}@{}: {error}", message.partition, message.offset);
        } else if self.0.is_power_of_two() {
            notice!("{} couldn't be opened so far; the last: {error}", counted(self.0, "message"));
        }
    }

    pub(crate) fn into_result(self) -> Result<(), Failure> {
        if self.0 == 0 {
            return Ok(());
        }
        Err(Failure::partial(format!("{} couldn't be opened", counted(self.0, "message")))
            .advise("see `quorate keyring ls`, and the options --sealed-for, --allow-unsealed and --allow-plain"))
    }
}
