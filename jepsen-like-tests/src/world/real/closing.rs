//! Closes an open cluster under load, with the steps of docs/operating/security.md. A client of the older version,
//! without an API key, is tried in each mode.

use std::error::Error;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use futures::FutureExt as _;
use quorate_client::{AccessMode, Client, ClientError, Connector, Grant, TlsSettings, tcp_connector};
use tokio::task::{JoinHandle, block_in_place};
use tokio::time::{sleep, timeout};

use super::RealWorld;
use super::node::Node;
use super::tool::run;
use crate::world::Access;

/// The topic of the older version's client.
const TOPIC: &str = "older";

/// How a closed cluster refuses a client without an API key and TLS: on loopback, and in another network namespace.
const REFUSALS: [&str; 2] = ["the request has no API key", "requires TLS"];

/// How long nodes may take to get certificates, and clients to be replaced by ones with a key.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Interval between two checks.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

type Failed = Box<dyn Error + Send + Sync>;

/// How clients connect: without TLS at first, and with it once they have an API key.
#[derive(Clone)]
pub(super) struct Credentials {
    pub(super) access: Access,
    /// The certificate that clients trust.
    authority: Arc<OnceLock<String>>,
    /// Held by `access`, and by each client without a key for as long as it lives.
    keyless: Weak<()>,
}

impl Credentials {
    pub(super) fn new(nodes: &[Node]) -> Self {
        let servers: Vec<String> = nodes.iter().map(|node| node.client.clone()).collect();
        let authority = Arc::new(OnceLock::<String>::new());
        let held = Arc::new(());
        let trusted = Arc::clone(&authority);
        let keyless = Arc::downgrade(&held);
        let sockets = (servers.clone(), tcp_connector());
        let access = Access::new(nodes.iter().map(|node| node.id), false, sockets, move |key| {
            let builder = Client::builder().servers(servers.clone());
            match key.zip(trusted.get()) {
                Some((key, authority)) => {
                    builder.api_key(key).tls(TlsSettings::new().ca_pem(authority.as_str())).build()
                }
                None => builder.connector(holding(&held)).build(),
            }
        });
        Self { access, authority, keyless }
    }
}

/// Returns the default connector, which keeps a reference to `held` for as long as its client lives.
fn holding(held: &Arc<()>) -> Connector {
    let held = Arc::clone(held);
    let connect = tcp_connector();
    Arc::new(move |address| {
        let _held = &held;
        connect(address)
    })
}

/// A cluster that is being closed.
pub struct Closing(JoinHandle<Result<(), String>>);

impl Closing {
    /// Whether the cluster is closed. Must not be called again after it returned true.
    ///
    /// # Errors
    /// If it can't be closed, or the older version's client was treated wrongly in any mode.
    pub fn is_done(&mut self) -> Result<bool, String> {
        match (&mut self.0).now_or_never() {
            None => Ok(false),
            Some(Ok(closed)) => closed.map(|()| true),
            Some(Err(error)) => Err(error.to_string()),
        }
    }
}

impl RealWorld {
    /// Begins to close the cluster.
    ///
    /// # Errors
    /// If there is no older version.
    pub fn close(&self) -> Result<Closing, String> {
        let runtime = self.runtime.as_ref().ok_or("the clients have ended")?;
        let credentials = self.credentials.clone();
        let older = self.older_command()?;
        let closing = async move {
            close(&credentials, &older).await.map_err(|error| format!("while the cluster was being closed: {error}"))
        };
        Ok(Closing(runtime.spawn(closing)))
    }
}

async fn close(credentials: &Credentials, older: &[String]) -> Result<(), Failed> {
    run_older(older, &["topic", "create", TOPIC])?;
    expect_served(older, "open")?;
    let administrator = observe(credentials).await?;
    expect_served(older, "observed")?;
    let replaced = async {
        while credentials.keyless.strong_count() > 1 {
            sleep(POLL_INTERVAL).await;
        }
    };
    timeout(TIMEOUT, replaced).await.map_err(|_| "some clients go on without an API key")?;
    administrator.set_mode(AccessMode::Closed).await?;
    expect_refused(older)
}

/// Creates the keys, waits until all nodes have certificates, and gives new clients a key. Returns the administrator.
async fn observe(credentials: &Credentials) -> Result<quorate_client::Access, Failed> {
    let anybody = credentials.access.client()?.access();
    let administrator = create_key(&anybody, "admin", &["admin"]).await?;
    let clients = create_key(&anybody, "clients", &["owner", "operator"]).await?;
    anybody.set_mode(AccessMode::Observed).await?;
    let authority = timeout(TIMEOUT, certified(&anybody)).await.map_err(|_| "some nodes have no certificate")??;
    // This is the only writer.
    let _ = credentials.authority.set(authority);
    credentials.access.take_key(clients);
    Ok(credentials.access.client_with(&administrator)?.access())
}

/// Creates an API key with roles on everything, and returns its secret.
async fn create_key(access: &quorate_client::Access, name: &str, roles: &[&str]) -> Result<String, ClientError> {
    let key = access.create_key(name).await?;
    for role in roles {
        let grant = Grant { caller: format!("key:{name}"), role: (*role).to_owned(), pattern: "*".to_owned() };
        access.grant(grant).await?;
    }
    Ok(key.secret)
}

/// The certificate that clients have to trust, once all nodes have theirs.
async fn certified(access: &quorate_client::Access) -> Result<String, ClientError> {
    loop {
        let settings = access.get().await?;
        if let Some(authority) = settings.authority.filter(|_| settings.uncertified_nodes.is_empty()) {
            return Ok(authority);
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Runs a command of the older version, and returns what it printed.
fn run_older(older: &[String], command: &[&str]) -> Result<String, String> {
    let words: Vec<&str> =
        older.iter().map(String::as_str).chain(["--timeout", "10s"]).chain(command.iter().copied()).collect();
    block_in_place(|| run(&words))
}

/// Publishes a message with the older version, and reads it.
fn expect_served(older: &[String], mode: &str) -> Result<(), Failed> {
    run_older(older, &["pub", TOPIC, mode])?;
    let read = run_older(older, &["read", TOPIC, "--exit"])?;
    if !read.contains(mode) {
        return Err(format!("the older version published {mode:?}, and read {read:?}").into());
    }
    Ok(())
}

fn expect_refused(older: &[String]) -> Result<(), Failed> {
    let commands: [&[&str]; 2] = [&["pub", TOPIC, "closed"], &["read", TOPIC, "--exit"]];
    for command in commands {
        match run_older(older, command) {
            Err(why) if REFUSALS.iter().any(|refusal| why.contains(refusal)) => {}
            outcome => return Err(format!("the older version wasn't told what it lacks: {outcome:?}").into()),
        }
    }
    Ok(())
}
