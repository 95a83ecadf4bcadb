//! Connection options, and the clients built from them.

use crate::arguments::COMMON;
use crate::context::{self, Context, Contexts, SERVER_VARIABLE, Tls};
use crate::failure::Failure;
use clap::Args;
use quorate_client::{Client, RetrySettings};
use quorate_model::period::parse_duration;
use std::path::PathBuf;
use std::sync::Once;
use std::time::Duration;

/// Options of every command that talks to a cluster.
#[derive(Debug, Args)]
pub struct Connect {
    /// Address of one or more nodes, separated by commas; one that is reachable is enough. Used instead of the selected
    /// context and its TLS settings
    #[arg(long, global = true, help_heading = COMMON, env = SERVER_VARIABLE, value_name = "HOST:PORT", value_delimiter = ',')]
    server: Vec<String>,

    /// Context to use instead of the selected one. The environment variables of these options are then ignored
    #[arg(long, global = true, help_heading = COMMON, value_name = "NAME")]
    context: Option<String>,

    /// Connect with TLS, and trust the certificate authorities of this system
    #[arg(long, global = true, help_heading = COMMON)]
    tls: bool,

    /// Connect with TLS, and trust the certificate authorities in this file (PEM)
    #[arg(long, global = true, help_heading = COMMON, env = "QUORATE_CA_FILE", value_name = "FILE")]
    ca_file: Option<PathBuf>,

    /// With TLS: name that the certificates of nodes must have [default: the host that is connected to]
    #[arg(long, global = true, help_heading = COMMON, env = "QUORATE_SERVER_NAME", value_name = "NAME")]
    server_name: Option<String>,

    /// With TLS: file with your own certificate (PEM), for a closed cluster that accepts certificates
    #[arg(long, global = true, help_heading = COMMON, env = "QUORATE_CERT_FILE", value_name = "FILE", requires = "cert_key_file")]
    cert_file: Option<PathBuf>,

    /// File with the private key of --cert-file (PEM)
    #[arg(long, global = true, help_heading = COMMON, env = "QUORATE_CERT_KEY_FILE", value_name = "FILE", requires = "cert_file")]
    cert_key_file: Option<PathBuf>,

    /// File with the API key, for a closed cluster. Without TLS, the key is sent only to localhost
    #[arg(long, global = true, help_heading = COMMON, env = "QUORATE_KEY_FILE", value_name = "FILE")]
    key_file: Option<PathBuf>,

    /// Timeout of a request or, with `pub`, of a message, including retries; where replicas move, the longest time
    /// without progress [default: 15s; 60s for `pub`, backups and mirrors, and for moves, where it is also the minimum]
    #[arg(long, global = true, help_heading = COMMON, value_name = "DURATION", value_parser = parse_duration)]
    timeout: Option<Duration>,
}

/// The default timeout of a request, including its retries.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

/// The default timeout of a published message. It is longer than a request's, so that publishing a file survives a busy
/// cluster.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(60);

/// The shortest time that a command waits for a replica move that makes no progress.
const MOVE_TIMEOUT: Duration = Duration::from_secs(60);

impl Connect {
    pub(crate) fn names_context(&self) -> bool {
        self.context.is_some()
    }

    /// Chooses the cluster: by `--server` or `--context`, else by the environment, else by the selected context.
    pub(crate) fn target(&self) -> Result<Context, Failure> {
        static CHECKED: Once = Once::new();
        let is_from_environment = std::env::var(SERVER_VARIABLE).is_ok_and(|servers| servers == self.server.join(","));
        match &self.context {
            Some(name) if self.server.is_empty() => context::named(name),
            Some(_) => Err(Failure::usage("--context and --server both name a cluster").advise("leave out one")),
            None => {
                // A command that is given its addresses must work without a readable file of contexts.
                if is_from_environment && let Ok(contexts) = Contexts::load() {
                    CHECKED.call_once(|| contexts.warn_if_overridden());
                }
                context::target(&self.server)
            }
        }
    }

    /// Builds a client that connects in the background. Needs a tokio runtime.
    pub(crate) fn client(&self) -> Result<Client, Failure> {
        self.client_with(RetrySettings { total: self.timeout(), ..RetrySettings::default() })
    }

    /// A client for backups and mirrors, whose requests are large.
    pub(crate) fn client_for_copies(&self) -> Result<Client, Failure> {
        self.client_with(self.retry_for_copies())
    }

    /// A client of a second cluster, named by a context or by addresses. It never gets the credentials of the first.
    pub(crate) fn other_client(&self, cluster: &str) -> Result<Client, Failure> {
        build(context::named(cluster)?, self.retry_for_copies())
    }

    fn retry_for_copies(&self) -> RetrySettings {
        RetrySettings { total: self.message_timeout(), attempt: self.message_timeout() / 2, ..RetrySettings::default() }
    }

    /// Builds the proxy through which the gateway forwards its callers' requests. It gets neither this user's API key
    /// nor certificate, so that no caller acts with this user's rights.
    pub fn proxy(&self) -> Result<quorate_client::Proxy, Failure> {
        let target = self.target()?;
        let builder = Client::builder().servers(target.servers);
        let builder = match self.tls(target.tls)? {
            Some(tls) => builder.tls(Tls { cert_file: None, cert_key_file: None, ..tls }.settings()),
            None => builder,
        };
        Ok(builder.build_proxy()?)
    }

    /// The addresses of the nodes, unless the connections to them use TLS.
    pub fn plaintext_servers(&self) -> Result<Vec<String>, Failure> {
        let target = self.target()?;
        Ok(if self.tls(target.tls)?.is_some() { Vec::new() } else { target.servers })
    }

    /// Whether no request can cross the network in plaintext. A client with a key and no TLS uses only loopback.
    pub(crate) fn is_private(&self) -> Result<bool, Failure> {
        let target = self.target()?;
        Ok(self.tls(target.tls)?.is_some() || self.key_file().or(target.key_file).is_some())
    }

    /// Builds a client with these retry settings.
    pub(crate) fn client_with(&self, retry: RetrySettings) -> Result<Client, Failure> {
        let target = self.target()?;
        build(
            Context {
                tls: self.tls(target.tls)?,
                key_file: self.key_file().or(target.key_file),
                servers: target.servers,
            },
            retry,
        )
    }

    /// Merges the TLS options of the command line with the context's settings, which they override. Returns `None` if
    /// neither asks for TLS.
    pub(crate) fn tls(&self, context: Option<Tls>) -> Result<Option<Tls>, Failure> {
        let server_name = self.server_name.clone().filter(|name| !name.is_empty());
        if !self.tls && self.ca_file.is_none() && context.is_none() {
            let failure = Failure::usage("--server-name (or QUORATE_SERVER_NAME) has no effect without TLS");
            return server_name.map_or(Ok(None), |_| Err(failure.advise("add --ca-file or --tls")));
        }
        let context = context.unwrap_or_default();
        // `--tls` selects the system's CAs instead of the context's.
        let ca_file = self.ca_file.clone().or(context.ca_file.filter(|_| !self.tls));
        let (cert_file, cert_key_file) = match (&self.cert_file, &self.cert_key_file) {
            (None, None) => (context.cert_file, context.cert_key_file),
            given => (given.0.clone(), given.1.clone()),
        };
        Ok(Some(Tls { ca_file, server_name: server_name.or(context.server_name), cert_file, cert_key_file }))
    }

    /// A shell command with these arguments, which reaches the same cluster with the same credentials.
    pub(crate) fn command_line(&self, arguments: &[&str]) -> String {
        let text = |path: &Option<PathBuf>| path.as_ref().map(|path| path.display().to_string()).unwrap_or_default();
        let options = [
            match &self.context {
                Some(name) => ("--context", name.clone()),
                None => ("--server", self.server.join(",")),
            },
            ("--ca-file", text(&self.ca_file)),
            ("--server-name", self.server_name.clone().unwrap_or_default()),
            ("--cert-file", text(&self.cert_file)),
            ("--cert-key-file", text(&self.cert_key_file)),
            ("--key-file", text(&self.key_file)),
        ];

        let mut words = [&["quorate"], arguments].concat();
        words.extend(self.tls.then_some("--tls"));
        for (option, value) in options.iter().filter(|(_, value)| !value.is_empty()) {
            words.extend([*option, value.as_str()]);
        }
        shlex::Quoter::new().allow_nul(true).join(words).expect("only a zero byte can fail, and it is allowed")
    }

    pub(crate) fn key_file(&self) -> Option<PathBuf> {
        self.key_file.clone()
    }

    pub(crate) fn timeout(&self) -> Duration {
        self.timeout.unwrap_or(REQUEST_TIMEOUT)
    }

    /// How long a message may take to be published.
    pub(crate) fn message_timeout(&self) -> Duration {
        self.timeout.unwrap_or(MESSAGE_TIMEOUT)
    }

    /// How long a command waits for a moving replica that makes no progress.
    pub(crate) fn move_timeout(&self) -> Duration {
        self.timeout.map_or(MOVE_TIMEOUT, |timeout| timeout.max(MOVE_TIMEOUT))
    }
}

fn build(Context { servers, tls, key_file }: Context, retry: RetrySettings) -> Result<Client, Failure> {
    let mut builder = Client::builder().servers(servers).retry(retry);
    if let Some(tls) = tls {
        builder = builder.tls(tls.settings());
    }
    if let Some(key_file) = key_file {
        builder = builder.api_key_file(key_file);
    }
    Ok(builder.build()?)
}
