//! The settings and methods that a binding to another language needs beyond those of an ordinary application.

use std::sync::Arc;

use tokio::net::TcpStream;

use super::{Client, ClientBuilder};
use crate::connection::{check_address, is_this_machine};
use crate::consumer_name;
use crate::error::ClientError;

impl Client {
    /// Closes the connections of this client and all its clones, without waiting for them to be dropped. Later requests
    /// fail with `CLIENT_CLOSED`. Drop publishers and consumers first, because an open stream keeps its connection.
    pub fn disconnect(&self) {
        self.router.close();
    }
}

impl ClientBuilder {
    /// Takes the API key or the token from a function, which may block. It is called before the first connection, then
    /// at most every five seconds, and when the cluster refuses the key. After an error, the previous key stays in use.
    pub fn api_key_function(mut self, function: impl Fn() -> Result<String, String> + Send + Sync + 'static) -> Self {
        self.key_function = Some(Arc::new(function));
        self
    }

    /// Shows each new TCP connection to `observer`, unless the client has its own [connector](Self::connector).
    pub fn on_connect(mut self, observer: fn(&TcpStream)) -> Self {
        self.on_connect = observer;
        self
    }

    /// Checks the settings as [`build`](Self::build) does, except for the contents of files. Needs no runtime.
    ///
    /// # Errors
    /// `INVALID_SETTING`.
    pub fn check(&self) -> Result<(), ClientError> {
        consumer_name::check(self.consumer_name.as_deref().unwrap_or_default())?;
        if self.servers.is_empty() {
            return Err(ClientError::invalid_setting("no server address was given; it must have the form host:port"));
        }
        for server in &self.servers {
            check_address(server)?;
        }
        if (self.key.is_some() || self.key_function.is_some())
            && !self.is_secured()
            && let Some(server) = self.servers.iter().find(|server| !is_this_machine(server))
        {
            let why = format!(
                "an API key is sent to another machine, such as {server}, only over TLS; set it up with --ca-file, QUORATE_CA_FILE or the client's option `tls`"
            );
            return Err(ClientError::invalid_setting(why));
        }
        Ok(())
    }

    pub(super) fn is_secured(&self) -> bool {
        #[cfg(feature = "tls")]
        if self.tls.is_some() {
            return true;
        }
        self.connector.is_some()
    }
}
