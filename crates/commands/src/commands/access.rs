//! `quorate access`: API keys, grants, quotas and the access mode.

mod authority;
mod owners;
mod password;
mod report;
mod roles;

use crate::arguments::one_of;
use crate::commands::quota::QuotaCommand;
use crate::connect::Connect;
use crate::failure::Failure;
use crate::output::{Output, print_line, split_lines, table};
use crate::secret_file::SecretFile;
use crate::terminal::notice;
use clap::{Args, Subcommand};
use quorate_client::{Access, AccessMode, Client, Grant, KeyInfo, Reason};
use quorate_model::access::{Permission, Role};
use quorate_model::period::rfc3339_seconds;
use serde::Serialize;
use std::path::PathBuf;

#[derive(Debug, Subcommand)]
pub(crate) enum AccessCommand {
    /// Show or set the access mode: open (no key needed), observed (refusals only reported) or closed (key required)
    Mode {
        #[arg(help = one_of("New mode", &AccessMode::ALL) + " [default: show the current one]")]
        mode: Option<AccessMode>,
    },
    /// Create, list and revoke API keys
    #[command(subcommand)]
    Key(KeyCommand),
    Password(password::SetPassword),
    /// List the grants
    #[command(visible_alias = "list")]
    Ls,
    /// Grant a role to a caller
    Grant {
        /// Caller, such as key:billing
        caller: String,
        #[arg(help = one_of("Role", Role::ALL))]
        role: String,
        #[command(flatten)]
        on: On,
    },
    /// Revoke roles of a caller
    Revoke {
        /// Caller, such as key:billing
        caller: String,
        #[arg(help = one_of("Role to revoke", Role::ALL) + " [default: all]")]
        role: Option<String>,
        /// Revoke only what was granted on exactly this pattern [default: all]
        #[arg(long, value_name = "PATTERN", default_value = "", hide_default_value = true)]
        on: String,
    },
    /// Limit how much callers may use
    #[command(subcommand)]
    Quota(QuotaCommand),
    /// Show your identity and your grants
    Whoami,
    /// Show whether a caller may do something, and by which grant. Exit code 1 if not
    Test {
        /// Caller, such as key:billing
        caller: String,
        #[arg(help = one_of("Permission", Permission::ALL))]
        permission: String,
        /// Name of the topic, subscription or key. Leave it out for permissions that concern the whole cluster
        #[arg(default_value = "", hide_default_value = true)]
        name: String,
    },
    /// Print the cluster's CA certificate, which clients pass to `--ca-file` to connect with TLS
    Ca {
        #[command(subcommand)]
        command: Option<CaCommand>,
    },
    /// List requests that were denied, or would be denied in a closed cluster
    Report,
}

#[derive(Debug, Subcommand)]
pub(crate) enum CaCommand {
    /// Rotate the CA: create the next one, and print the certificates that clients must trust from now on
    Rotate {
        /// Reissue all node certificates from the new CA. Clients that don't trust it can no longer connect with TLS
        #[arg(long)]
        finish: bool,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum KeyCommand {
    /// Create an API key. For an existing name this adds a second key: switch programs to it, then revoke the old one
    Create(Create),
    /// List the keys
    #[command(visible_alias = "list")]
    Ls,
    /// Revoke the keys of a name
    Revoke {
        /// Name of the key
        name: String,
        /// Revoke only the key with this fingerprint, as `quorate access key ls` shows it [default: all of this name]
        #[arg(default_value = "", hide_default_value = true)]
        fingerprint: String,
    },
}

/// The names that a grant covers.
#[derive(Debug, Args)]
pub(crate) struct On {
    /// Names of topics, subscriptions and keys: `*` for all, `payments.*` for those that begin with `payments.`, or one
    /// name
    #[arg(long = "on", value_name = "PATTERN")]
    pattern: String,
}

#[derive(Debug, Args)]
pub(crate) struct Create {
    /// Name of the key; its caller is key:NAME
    name: String,
    /// New file for the key, which only you can read [default: print the key]
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,
    #[command(flatten)]
    roles: roles::Roles,
}

#[derive(Serialize)]
struct KeyRow {
    name: String,
    fingerprint: String,
    created: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    secret: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    scram_user: Option<String>,
}

#[derive(Serialize)]
struct GrantRow {
    caller: String,
    role: String,
    pattern: String,
}

#[derive(Serialize)]
struct ModeRow {
    mode: String,
}

#[derive(Serialize)]
struct IdentityRow {
    caller: String,
    mode: String,
    grants: Vec<GrantRow>,
}

impl AccessCommand {
    pub(crate) async fn run(&self, connect: &Connect, output: Output) -> Result<(), Failure> {
        let client = connect.client()?;
        let access = client.access();

        match self {
            AccessCommand::Mode { mode: None } => {
                let row = ModeRow { mode: mode_name(access.who_am_i().await?.mode) };
                output.result(&row, || row.mode.clone())
            }
            AccessCommand::Mode { mode: Some(mode) } => set_mode(&client, &access, *mode, output).await,
            AccessCommand::Key(command) => command.run(&access, output).await,
            AccessCommand::Password(command) => command.run(&access, output).await,
            AccessCommand::Quota(command) => command.run(&access, output).await,
            AccessCommand::Ls => {
                let rows: Vec<GrantRow> = access.get().await?.grants.into_iter().map(GrantRow::from).collect();
                output.list(&GRANT_COLUMNS, &rows, GrantRow::cells)
            }
            AccessCommand::Grant { caller, role, on } => {
                let grant = Grant { caller: caller.clone(), role: role.clone(), pattern: on.pattern.clone() };
                access.grant(grant.clone()).await?;
                note_unknown_key(&access, caller).await;
                output.result(&GrantRow::from(grant), || format!("{caller} is {role} on {}", on.pattern))
            }
            AccessCommand::Revoke { caller, role, on } => {
                let role = role.clone().unwrap_or_default();
                access.revoke(Grant { caller: caller.clone(), role, pattern: on.clone() }).await?;
                if output.is_json() { Ok(()) } else { print_line(&format!("revoked from {caller}")) }
            }
            AccessCommand::Whoami => {
                let identity = access.who_am_i().await?;
                let grants = identity.grants.into_iter().map(GrantRow::from).collect();
                let row = IdentityRow { caller: identity.caller, mode: mode_name(identity.mode), grants };
                output.lines(&row, || row.text())
            }
            AccessCommand::Test { caller, permission, name } => {
                test_permission(&access, caller, permission, name, output).await
            }
            AccessCommand::Ca { command: Some(CaCommand::Rotate { finish }) } => {
                authority::rotate(&access, *finish, output).await
            }
            AccessCommand::Ca { command: None } => authority::show(&access, connect.timeout(), output).await,
            AccessCommand::Report => report::show(&access, output).await,
        }
    }
}

async fn set_mode(client: &Client, access: &Access, mode: AccessMode, output: Output) -> Result<(), Failure> {
    access.set_mode(mode).await?;
    if mode == AccessMode::Closed {
        warn_of_remaining_risks(access).await?;
        owners::note_missing_owners(client).await;
    }
    output.result(&ModeRow { mode: mode.to_string() }, || format!("the cluster is {mode}"))
}

/// Prints the grant that gives `caller` a permission on the resource `name`, and fails if there is none.
async fn test_permission(
    access: &Access,
    caller: &str,
    permission: &str,
    name: &str,
    output: Output,
) -> Result<(), Failure> {
    let what = format!("{permission}{}", if name.is_empty() { String::new() } else { format!(" on {name}") });
    match access.test(caller, permission, name).await? {
        Some(grant) => output.result(&GrantRow::from(grant.clone()), || {
            format!("{caller} may {what}: it is {} on {}", grant.role, grant.pattern)
        }),
        None => {
            let lacking = Failure::new(format!("{caller} lacks {what}"));
            let has_groups = caller.starts_with("jwt:");
            Err(if has_groups { lacking.advise("its groups may have it: test them as `group:NAME`") } else { lacking })
        }
    }
}

impl KeyCommand {
    async fn run(&self, access: &Access, output: Output) -> Result<(), Failure> {
        match self {
            KeyCommand::Create(create) => create.run(access, output).await,
            KeyCommand::Ls => {
                let rows =
                    access.keys().await?.into_iter().map(|(key, scram_user)| KeyRow { scram_user, ..key.into() });
                let rows = Vec::from_iter(rows);
                let columns = 3 + usize::from(rows.iter().any(|row| row.scram_user.is_some()));
                output.list(&["name", "fingerprint", "created", "scram user"][..columns], &rows, |row| {
                    [&row.name, &row.fingerprint, &row.created].into_iter().chain(&row.scram_user).cloned().collect()
                })
            }

            KeyCommand::Revoke { name, fingerprint } => {
                // The list of keys only adds details to the output, so a caller who may not list keys can still revoke
                // them.
                let keys = access.get().await.map(|settings| settings.keys).unwrap_or_default();
                let of_name: Vec<&str> =
                    keys.iter().filter(|key| key.name == *name).map(|key| key.fingerprint.as_str()).collect();
                access.revoke_key(name, fingerprint).await.map_err(|error| {
                    let is_other = error.is(Reason::KeyNotFound) && !of_name.is_empty();
                    let failure = Failure::from(error);
                    if is_other {
                        failure.advise(format!("{name} has these keys: {}", of_name.join(", ")))
                    } else {
                        failure
                    }
                })?;
                let revoked = match of_name.len() {
                    several @ 2.. if fingerprint.is_empty() => format!("{several} keys of {name} revoked"),
                    _ => format!("key {name} revoked"),
                };
                if output.is_json() { Ok(()) } else { print_line(&revoked) }
            }
        }
    }
}

impl Create {
    async fn run(&self, access: &Access, output: Output) -> Result<(), Failure> {
        let grants = self.roles.grants(&format!("key:{}", self.name))?;

        // Create the file first: a key that can't be saved would be lost.
        let kept = self.file.as_deref().map(|path| Ok::<_, Failure>((path, SecretFile::new(path)?))).transpose()?;
        let key = access.create_key(&self.name).await?;
        let fingerprint = key.info.fingerprint.clone();
        match kept {
            None => {
                let row = KeyRow { secret: Some(key.secret.clone()), ..KeyRow::from(key.info) };
                output.result(&row, || key.secret)?;
            }
            Some((path, kept)) => {
                let path = path.display();
                kept.write(&key.secret).map_err(|failure| {
                    failure.advise("revoke the key, which nobody has now (`quorate access key ls`), and create another")
                })?;
                output.result(&KeyRow::from(key.info), || format!("key {} written to {path}", self.name))?;
            }
        }
        roles::grant_to_new_key(access, &grants).await?;

        let keys = access.keys().await?.into_iter().filter(|(_, user)| user.is_none()).map(|(key, _)| key);
        let mut others = keys.filter(|other| other.name == self.name && other.fingerprint != fingerprint);
        if let Some(other) = others.next() {
            let name = &self.name;
            let created = rfc3339_seconds(other.created);
            notice!(
                "note: {name} also has a key from {created}; once nobody uses it: quorate access key revoke {name} {}",
                other.fingerprint
            );
        }
        Ok(())
    }
}

/// Prints a note if a caller names an API key that doesn't exist: the name may be misspelt.
pub(crate) async fn note_unknown_key(access: &Access, caller: &str) {
    let Some(name) = caller.strip_prefix("key:") else { return };
    // In a closed cluster, a team sees only its own keys.
    let Ok(own) = access.who_am_i().await else { return };
    if own.mode == Some(AccessMode::Closed) && own.grants.iter().all(|grant| grant.pattern != "*") {
        return;
    }
    if access.get().await.is_ok_and(|settings| settings.keys.iter().all(|key| key.name != name)) {
        notice!("note: there is no key {name} yet; `quorate access key create {name}` makes it");
    }
}

/// Warns of two risks that remain after closing the cluster: anybody could create an administrator while it was open,
/// and the peer listeners accept everybody until all nodes have certificates.
async fn warn_of_remaining_risks(access: &Access) -> Result<(), Failure> {
    let settings = access.get().await?;
    let administrators = settings.grants.iter().filter(|grant| grant.role == "admin" && grant.pattern == "*");
    let administrators: Vec<&str> = administrators.map(|grant| grant.caller.as_str()).collect();
    notice!("note: administrators are {}; revoke those that you don't know", administrators.join(", "));
    let nodes: Vec<String> = settings.uncertified_nodes.iter().map(ToString::to_string).collect();
    if !nodes.is_empty() {
        notice!(
            "note: peer listeners accept everybody, and clients get no CA, until these nodes have certificates, which takes seconds once they run: {}",
            nodes.join(", ")
        );
    }
    Ok(())
}

const GRANT_COLUMNS: [&str; 3] = ["caller", "role", "on"];

fn mode_name(mode: Option<AccessMode>) -> String {
    mode.map_or_else(|| "unknown".to_owned(), |mode| mode.to_string())
}

impl From<KeyInfo> for KeyRow {
    fn from(key: KeyInfo) -> KeyRow {
        KeyRow {
            name: key.name,
            fingerprint: key.fingerprint,
            created: rfc3339_seconds(key.created),
            secret: None,
            scram_user: None,
        }
    }
}

impl From<Grant> for GrantRow {
    fn from(Grant { caller, role, pattern }: Grant) -> GrantRow {
        GrantRow { caller, role, pattern }
    }
}

impl GrantRow {
    fn cells(&self) -> Vec<String> {
        vec![self.caller.clone(), self.role.clone(), self.pattern.clone()]
    }
}

impl IdentityRow {
    fn text(&self) -> Vec<String> {
        let caller = if self.caller.is_empty() { "a caller without a key" } else { &self.caller };
        let grants = match self.grants.as_slice() {
            [] => "nothing was granted to you".to_owned(),
            grants => table(&GRANT_COLUMNS, grants.iter().map(GrantRow::cells)),
        };
        [vec![format!("you are {caller}; the cluster is {}", self.mode), String::new()], split_lines(&grants)].concat()
    }
}
