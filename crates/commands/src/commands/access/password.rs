//! `quorate access password`: a user name and password for Kafka's SCRAM.

use std::path::PathBuf;

use clap::Args;
use quorate_client::Access;
use quorate_model::KeyName;

use super::KeyRow;
use crate::failure::Failure;
use crate::output::Output;
use crate::terminal::notice;

const FILE_BYTES_MAX: u64 = 4 << 10;

/// Set the password with which a Kafka client logs in by SCRAM-SHA-256 or SCRAM-SHA-512
///
/// The user has the grants and quotas of key:NAME. `quorate access key` lists and revokes the password.
#[derive(Debug, Args)]
pub(crate) struct SetPassword {
    /// Name of the key, which is created if it doesn't exist
    name: String,
    /// File with the password in one line; `-` is standard input
    #[arg(long, value_name = "FILE")]
    file: PathBuf,
    /// The client's user name [default: the key's name]
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
}

impl SetPassword {
    pub(super) async fn run(&self, access: &Access, output: Output) -> Result<(), Failure> {
        let advice = "choose another name for the key, and give the client's with --user";
        KeyName::parse(&self.name).map_err(|error| Failure::usage(error.to_string()).advise(advice))?;
        let invalid = |why: String| Failure::new(format!("{}: {why}", self.file.display()));
        let text = crate::text_file::read(&self.file, FILE_BYTES_MAX).map_err(invalid)?;
        let password = text.trim_matches('\n');
        let user = self.user.as_ref().unwrap_or(&self.name);
        if password.contains('\n') {
            return Err(invalid("it has several lines; expected only the password".to_owned()));
        }
        if password != password.trim() {
            notice!("warning: the password begins or ends with a blank, which is part of it");
        }
        let key = access.set_password(&self.name, user, password).await?;
        let row = KeyRow { scram_user: Some(user.clone()), ..key.into() };
        output.result(&row, || format!("user {user} logs in as key:{}", self.name))
    }
}
