//! The HTTP client of push subscriptions. It uses no proxy, follows no redirect, and checks every resolved address.

use std::error::Error;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use quorate_broker::push::{PushRequest, PushResponse, Transport};
use quorate_broker::push_policy::PushPolicy;
use reqwest::Client;
use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use reqwest::header::{CONTENT_LENGTH, RETRY_AFTER};
use reqwest::redirect::Policy;
use tokio::sync::OnceCell;
use tokio::time::timeout;
use tokio_rustls::rustls::crypto::aws_lc_rs::default_provider;
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

/// How long an unused connection is kept. It is shorter than the 5 s after which some servers close a connection,
/// because a request that is sent just as the server closes would fail, and cost its message a delivery attempt.
const IDLE_TIME: Duration = Duration::from_secs(4);

/// A response's body is read and discarded, so that its connection can be reused. Beyond this size or time, the
/// connection is closed instead.
const BODY_BYTES_MAX: usize = 64 << 10;
const BODY_TIME: Duration = Duration::from_millis(200);

pub(crate) struct PushClient {
    policy: Arc<PushPolicy>,
    /// Built for the first request, so that a node without push subscriptions loads no certificates.
    client: OnceCell<Client>,
}

/// Resolves host names, and drops the addresses that the policy refuses. The connection uses exactly the checked
/// addresses, so a name can't be pointed elsewhere between the check and the request.
struct CheckedResolver(Arc<PushPolicy>);

impl PushClient {
    pub(crate) fn new(policy: Arc<PushPolicy>) -> Self {
        Self { policy, client: OnceCell::new() }
    }

    async fn build(&self) -> Result<Client, String> {
        let loaded = tokio::task::spawn_blocking(rustls_native_certs::load_native_certs).await.map_err(root_cause)?;
        let mut authorities = RootCertStore::empty();
        authorities.add_parsable_certificates(loaded.certs);
        let tls =
            ClientConfig::builder_with_provider(Arc::new(default_provider())).with_safe_default_protocol_versions();
        let tls = tls.map_err(root_cause)?.with_root_certificates(authorities).with_no_client_auth();
        let client = Client::builder().tls_backend_preconfigured(tls).redirect(Policy::none()).no_proxy();
        let client = client.dns_resolver(CheckedResolver(Arc::clone(&self.policy))).pool_idle_timeout(IDLE_TIME);
        client.user_agent("quorate").build().map_err(root_cause)
    }
}

impl Transport for PushClient {
    fn post(&self, PushRequest { url, headers, body }: PushRequest) -> BoxFuture<'_, Result<PushResponse, String>> {
        Box::pin(async move {
            let client = self.client.get_or_try_init(|| self.build()).await?;
            // The client omits the length of an empty body, and some servers answer such a POST with 411.
            let request = client.post(url).headers(headers).header(CONTENT_LENGTH, body.len());
            let sent = request.body(body).send().await;
            // The error's text must not include the URL, whose query may hold a token.
            let mut response = sent.map_err(|error| root_cause(error.without_url()))?;
            let status = response.status();
            let mut bytes = 0;
            let discarding = async {
                while bytes < BODY_BYTES_MAX
                    && let Ok(Some(chunk)) = response.chunk().await
                {
                    bytes += chunk.len();
                }
            };
            let _ = timeout(BODY_TIME, discarding).await;
            Ok(PushResponse { status, retry_after: response.headers().get(RETRY_AFTER).cloned() })
        })
    }
}

impl Resolve for CheckedResolver {
    fn resolve(&self, name: Name) -> Resolving {
        let policy = Arc::clone(&self.0);
        Box::pin(async move {
            let resolved = tokio::net::lookup_host((name.as_str(), 0)).await?;
            let addresses: Addrs = Box::new(allowed(&policy, name.as_str(), resolved.collect())?.into_iter());
            Ok(addresses)
        })
    }
}

/// Keeps the addresses that the policy allows. Fails if there is none.
fn allowed(policy: &PushPolicy, host: &str, mut addresses: Vec<SocketAddr>) -> Result<Vec<SocketAddr>, String> {
    addresses.retain(|address| policy.allows_address(host, address.ip()));
    if addresses.is_empty() {
        return Err(format!("{host} resolves to no address that is public or in push.allowed_networks"));
    }
    Ok(addresses)
}

/// The text of an error's innermost cause. The outer errors only report that the request failed.
fn root_cause(error: impl Error) -> String {
    let mut cause: &dyn Error = &error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    cause.to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refused_addresses_of_a_name_are_dropped() {
        let private = SocketAddr::from(([10, 0, 0, 1], 0));
        let public = SocketAddr::from(([93, 184, 216, 34], 0));
        let check = |addresses| allowed(&PushPolicy::default(), "shop.example", addresses);
        assert_eq!(check(vec![private, public]), Ok(vec![public]));
        assert!(check(vec![private]).is_err_and(|why| why.contains("push.allowed_networks")));
    }
}
