//! Builds the clients of a bucket from environment variables.

use std::collections::BTreeMap;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use object_store::aws::AmazonS3Builder;
use object_store::azure::MicrosoftAzureBuilder;
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{BackoffConfig, ObjectStore, RetryConfig};
use url::{Host, Url};

use crate::silence::SilenceLimit;
use crate::{Caller, Provider};

/// The longest pause between two attempts.
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(5);

/// The longest time for a request that makes progress.
const REQUEST_TIMEOUT: &str = "4h";

/// The settings that name an endpoint. The first that is set counts.
const ENDPOINTS: [&str; 5] = ["endpoint_url_s3", "endpoint_url", "storage_endpoint", "endpoint", "base_url"];

const BY_HOST_NAME: &str = "virtual_hosted_style_request";

/// The settings from which a client of a bucket is built.
#[derive(Clone)]
pub(crate) struct Bucket<'a> {
    provider: Provider,
    name: &'a str,
    prefix: Path,
    /// The provider's variables, with their names in lower case.
    variables: BTreeMap<String, String>,
    retry: RetryConfig,
    /// How long the store may be silent. `None` if an environment variable sets that timeout instead.
    silence: Option<SilenceLimit>,
}

impl Provider {
    fn variable(self, setting: &str) -> String {
        match self {
            Self::S3 => format!("aws_{setting}"),
            Self::Google => format!("google_{setting}"),
            Self::Azure => format!("azure_{setting}"),
        }
    }
}

impl<'a> Bucket<'a> {
    pub(crate) fn from_env(provider: Provider, name: &'a str, prefix: &str, caller: Caller) -> Result<Self, String> {
        let all = std::env::vars_os().filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
        let own = all.filter(|(name, _)| name.starts_with(&provider.variable("").to_ascii_uppercase()));
        let variables = own.map(|(name, value)| (name.to_ascii_lowercase(), value)).collect();
        // `object_store` counts the time for retries from the start of the first attempt.
        let (silence_seconds, retry_seconds, max_retries) = match caller {
            // The retries end after three minutes, because the request's signature must stay valid during all of them.
            Caller::Command => (900, 180, usize::MAX),
            Caller::Node => (30, 45, 5),
        };
        let backoff = BackoffConfig { max_backoff: RETRY_PAUSE_MAX, ..BackoffConfig::default() };
        let retry = RetryConfig { retry_timeout: Duration::from_secs(retry_seconds), max_retries, backoff };
        let mut bucket = Self { provider, name, prefix: Path::from(prefix), variables, retry, silence: None };
        // For a command, the variable `timeout` also sets how long it waits for a slow answer, so it replaces the limit
        // on silence.
        let timeout = bucket.setting("timeout").filter(|_| caller == Caller::Command);
        if timeout.or(bucket.setting("read_timeout")).is_none() {
            bucket.silence = Some(SilenceLimit(Duration::from_secs(silence_seconds)));
        }
        bucket.check_tls()?;
        // Objects are deleted one per request anyway, and several stores lack `DeleteObjects`.
        Ok(bucket.with_default("timeout", REQUEST_TIMEOUT).with_default("disable_bulk_delete", "true"))
    }

    /// Returns the settings under which other tools find the same objects, unlike those that versions before 0.4.0
    /// used. The prefix isn't percent-encoded, and a store that is addressed by host name gets the bucket's name in
    /// front of its endpoint. Returns `None` if that changes nothing.
    pub(crate) fn corrected(&self, prefix: &str) -> Option<Self> {
        let segments = Vec::from_iter(prefix.split('/').filter(|segment| !segment.is_empty()));
        let prefix = Path::parse(segments.join("/")).unwrap_or_else(|_| self.prefix.clone());
        let mut corrected = Self { prefix, ..self.clone() };
        corrected
            .variables
            .extend(self.bucket_in_endpoint().map(|(setting, value)| (self.provider.variable(setting), value)));
        (corrected.prefix != self.prefix || corrected.variables != self.variables).then_some(corrected)
    }

    /// Returns the changed setting that makes requests name the bucket, if one is needed. With addressing by host name,
    /// `object_store` assumes that the endpoint already includes the bucket's name.
    fn bucket_in_endpoint(&self) -> Option<(&'static str, String)> {
        let is_true = |value: &str| ["1", "true", "on", "yes", "y"].contains(&value.to_ascii_lowercase().as_str());
        let (setting, endpoint) = self.endpoint().filter(|_| self.provider == Provider::S3)?;
        let mut url = Url::parse(endpoint).ok().filter(|_| self.setting(BY_HOST_NAME).is_some_and(is_true))?;
        let own = format!("{}.", self.name.to_ascii_lowercase());
        match url.host()? {
            _ if url.path_segments()?.rfind(|it| !it.is_empty()) == Some(self.name) => None,
            Host::Domain(host) if host.starts_with(&own) => None,
            Host::Domain(host) => {
                url.set_host(Some(&format!("{own}{host}"))).ok()?;
                Some((setting, url.as_str().trim_end_matches('/').to_owned()))
            }
            Host::Ipv4(_) | Host::Ipv6(_) => Some((BY_HOST_NAME, "false".to_owned())),
        }
    }

    fn endpoint(&self) -> Option<(&'static str, &str)> {
        ENDPOINTS.into_iter().find_map(|setting| Some((setting, self.setting(setting)?)))
    }

    /// Describes how these settings differ from the [corrected](Self::corrected) ones.
    pub(crate) fn difference(&self, corrected: &Self) -> String {
        let prefix = (self.prefix != corrected.prefix).then(|| format!("under the encoded prefix {}", self.prefix));
        let bucket = self.endpoint().filter(|_| !self.has_same_bucket(corrected)).map(|(setting, _)| {
            format!("in the bucket that {} itself leads to", self.provider.variable(setting).to_ascii_uppercase())
        });
        Vec::from_iter(prefix.into_iter().chain(bucket)).join(", ")
    }

    pub(crate) fn has_same_bucket(&self, other: &Self) -> bool {
        self.variables == other.variables
    }

    pub(crate) fn provider(&self) -> Provider {
        self.provider
    }

    pub(crate) fn setting(&self, setting: &str) -> Option<&str> {
        self.variables.get(&self.provider.variable(setting)).map(String::as_str)
    }

    /// Gives a setting this value, unless an environment variable has set it.
    pub(crate) fn with_default(&self, setting: &str, value: &str) -> Self {
        let mut bucket = self.clone();
        bucket.variables.entry(self.provider.variable(setting)).or_insert_with(|| value.to_owned());
        bucket
    }

    pub(crate) fn without_retries(mut self) -> Self {
        self.retry.max_retries = 0;
        self
    }

    pub(crate) fn build(&self) -> Result<Arc<dyn ObjectStore>, String> {
        let name = self.name;
        let retry = self.retry.clone();
        match self.provider {
            Provider::S3 => {
                let builder = self.configure(AmazonS3Builder::new(), AmazonS3Builder::with_config);
                let builder = self.silence.into_iter().fold(builder, AmazonS3Builder::with_http_connector);
                self.within_prefix(builder.with_bucket_name(name).with_retry(retry).build())
            }
            Provider::Google => {
                let builder = self.configure(GoogleCloudStorageBuilder::new(), GoogleCloudStorageBuilder::with_config);
                let builder = self.silence.into_iter().fold(builder, GoogleCloudStorageBuilder::with_http_connector);
                self.within_prefix(builder.with_bucket_name(name).with_retry(retry).build())
            }
            Provider::Azure => {
                // The endpoint of a managed identity is in a variable without the prefix.
                let builder = self.configure(MicrosoftAzureBuilder::from_env(), MicrosoftAzureBuilder::with_config);
                let builder = self.silence.into_iter().fold(builder, MicrosoftAzureBuilder::with_http_connector);
                self.within_prefix(builder.with_container_name(name).with_retry(retry).build())
            }
        }
    }

    fn configure<B, K: FromStr>(&self, builder: B, set: fn(B, K, String) -> B) -> B {
        let given = self.variables.iter().filter(|(name, value)| *name != "aws_checksum_algorithm" || *value != "none");
        let known = given.filter_map(|(name, value)| Some((name.parse().ok()?, value.clone())));
        known.fold(builder, |builder, (key, value)| set(builder, key, value))
    }

    fn within_prefix(&self, built: object_store::Result<impl ObjectStore>) -> Result<Arc<dyn ObjectStore>, String> {
        Ok(Arc::new(PrefixStore::new(built.map_err(|error| error.to_string())?, self.prefix.clone())))
    }

    /// Fails if the endpoint has no TLS, and that isn't allowed. The error of `object_store` for this case names no
    /// cause.
    fn check_tls(&self) -> Result<(), String> {
        let plain = self.endpoint().filter(|(_, url)| url.starts_with("http:")).map(|(setting, _)| setting);
        let Some(setting) = plain.filter(|_| self.setting("allow_http").is_none_or(|it| it == "false")) else {
            return Ok(());
        };
        let [endpoint, allow] = [setting, "allow_http"].map(|it| self.provider.variable(it).to_ascii_uppercase());
        Err(format!("{endpoint} has no TLS; use https, or set {allow}=true"))
    }
}
