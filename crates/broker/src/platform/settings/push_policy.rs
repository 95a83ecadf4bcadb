//! [`PushPolicy`]: the URLs and addresses to which a node may post (docs/design/delivery.md). It performs no I/O.

use std::net::{IpAddr, Ipv4Addr};
use std::str::FromStr;
use std::sync::LazyLock;

use ipnet::IpNet;
use url::{Host, Url};

/// The networks that aren't reachable on the internet: the special-purpose IPv4 blocks, and those within IPv6's global
/// unicast block that are for documentation or tunnel to IPv4.
static SPECIAL: LazyLock<Vec<IpNet>> = LazyLock::new(|| {
    let networks = "0.0.0.0/8 10.0.0.0/8 100.64.0.0/10 127.0.0.0/8 169.254.0.0/16 172.16.0.0/12 192.0.0.0/24 \
                    192.0.2.0/24 192.88.99.0/24 192.168.0.0/16 198.18.0.0/15 198.51.100.0/24 203.0.113.0/24 \
                    224.0.0.0/3 2001::/23 2001:db8::/32 2002::/16 3fff::/20";
    networks.split(' ').map(|network| network.parse().expect("the table holds networks")).collect()
});

/// The settings `push.allowed_urls` and `push.allowed_networks`. The default allows nothing.
#[derive(Clone, Debug, Default)]
pub struct PushPolicy {
    /// A URL must match one of these.
    pub urls: Vec<UrlPrefix>,
    /// The private networks to which host names may resolve.
    pub networks: Vec<Network>,
}

/// An allowed scheme, host, port and start of the path, such as `https://*.example.com/hooks/` or `http://localhost:*`.
#[derive(Clone, Debug)]
pub struct UrlPrefix {
    url: Url,
    /// Whether the host was written as `*.HOST`, so that it matches its subdomains, but not itself.
    is_parent: bool,
    is_any_port: bool,
}

/// A network such as `10.0.0.0/8`, or one address.
#[derive(Clone, Copy, Debug)]
pub struct Network(IpNet);

/// Why a URL is refused. The text continues a sentence about the URL.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UrlRefusal {
    /// No URL is allowed.
    #[error("isn't allowed: push is off until the nodes' setting push.allowed_urls lists URL prefixes")]
    Off,
    /// The text is no usable URL.
    #[error("isn't an http or https URL without blanks, user name, password and fragment")]
    Malformed,
    /// No prefix matches.
    #[error("doesn't match the nodes' setting push.allowed_urls")]
    NotListed,
}

impl PushPolicy {
    /// Returns the parsed URL, if it is allowed. Requests must use the result: another parser might read the text
    /// differently.
    ///
    /// # Errors
    /// [`UrlRefusal`].
    pub fn check_url(&self, text: &str) -> Result<Url, UrlRefusal> {
        if self.urls.is_empty() {
            return Err(UrlRefusal::Off);
        }
        let url = parse(text).ok_or(UrlRefusal::Malformed)?;
        if self.urls.iter().any(|prefix| prefix.matches(&url)) { Ok(url) } else { Err(UrlRefusal::NotListed) }
    }

    /// Whether a node may connect to an address to which the host name of an allowed URL resolves. The name's owner
    /// chooses the address, so an address that isn't public must be in `networks`. `localhost` may resolve to loopback.
    #[must_use]
    pub fn allows_address(&self, host: &str, address: IpAddr) -> bool {
        let address = address.to_canonical();
        self.networks.iter().any(|network| network.contains(address))
            || if host == "localhost" { address.is_loopback() } else { is_public(address) }
    }
}

impl UrlPrefix {
    fn matches(&self, url: &Url) -> bool {
        let is_host = match (self.url.host(), url.host()) {
            (Some(Host::Domain(parent)), Some(Host::Domain(host))) if self.is_parent => {
                host.strip_suffix(parent).is_some_and(|child| child.len() > 1 && child.ends_with('.'))
            }
            (allowed, host) => !self.is_parent && allowed == host,
        };
        let is_port = self.is_any_port || self.url.port_or_known_default() == url.port_or_known_default();
        is_host && is_port && self.url.scheme() == url.scheme() && self.matches_path(url.path())
    }

    /// Compares whole segments. The parser has resolved `.` and `..`, but some servers also decode separators first, or
    /// read `..;` as `..`.
    fn matches_path(&self, path: &str) -> bool {
        let allowed = self.url.path().trim_end_matches('/');
        let Some(rest) = path.strip_prefix(allowed) else { return false };
        let lower = rest.to_ascii_lowercase().replace("%2e", ".");
        let may_escape = ["%2f", "%5c", "%25", "/.."].iter().any(|text| lower.contains(text));
        allowed.is_empty() || ((rest.is_empty() || rest.starts_with('/')) && !may_escape)
    }
}

impl FromStr for UrlPrefix {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        let (scheme, rest) = text.split_once("://").ok_or(())?;
        let (authority, path) = rest.split_once('/').unwrap_or((rest, ""));
        let parent = authority.strip_prefix("*.");
        let any_port = authority.ends_with(":*");
        let authority = parent.unwrap_or(authority);
        let plain = format!("{scheme}://{}/{path}", authority.strip_suffix(":*").unwrap_or(authority));
        let url = parse(&plain).filter(|url| url.query().is_none() && !plain.contains('*')).ok_or(())?;
        if authority.is_empty() || (parent.is_some() && url.domain().is_none()) {
            return Err(());
        }
        Ok(Self { url, is_parent: parent.is_some(), is_any_port: any_port })
    }
}

impl Network {
    /// Whether the network has this address. An IPv4 address that is mapped to IPv6 counts as IPv4.
    pub(crate) fn contains(self, address: IpAddr) -> bool {
        self.0.contains(&address.to_canonical())
    }
}

impl FromStr for Network {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        text.parse().or_else(|_| text.parse::<IpAddr>().map(IpNet::from)).map(Self).map_err(drop)
    }
}

fn parse(text: &str) -> Option<Url> {
    // Refuse these characters, because the URL parser would silently drop or reinterpret them.
    if text.contains(|it: char| it.is_whitespace() || it.is_control() || it == '\\') {
        return None;
    }
    let is_plain = |url: &Url| url.username().is_empty() && url.password().is_none() && url.fragment().is_none();
    Url::parse(text).ok().filter(|url| matches!(url.scheme(), "http" | "https") && is_plain(url))
}

fn is_public(address: IpAddr) -> bool {
    if let IpAddr::V6(address) = address {
        // NAT64 translates these addresses to the IPv4 address at their end.
        if let [0x64, 0xff9b, 0, 0, 0, 0, high, low] = address.segments() {
            return is_public(Ipv4Addr::from(u32::from(high) << 16 | u32::from(low)).into());
        }
        if address.segments()[0] >> 13 != 1 {
            return false;
        }
    }
    !SPECIAL.iter().any(|network| network.contains(&address))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn policy(urls: &[&str], networks: &[&str]) -> PushPolicy {
        let urls = urls.iter();
        let networks = networks.iter();
        PushPolicy {
            urls: urls.map(|it| it.parse().unwrap()).collect(),
            networks: networks.map(|it| it.parse().unwrap()).collect(),
        }
    }

    #[test]
    fn a_host_outside_ascii_is_the_same_as_its_punycode() {
        let urls = ["https://bücher.example/hooks", "https://xn--bcher-kva.example/hooks"];
        for prefix in urls {
            for url in urls {
                assert_eq!(policy(&[prefix], &[]).check_url(url).unwrap().as_str(), urls[1]);
            }
            assert_eq!(policy(&[prefix], &[]).check_url("https://bucher.example/hooks"), Err(UrlRefusal::NotListed));
        }
    }

    #[test]
    fn a_url_must_match_the_scheme_host_port_and_whole_path_segments_of_a_prefix() {
        let policy = policy(&["https://shop.example/hooks", "https://*.run.example", "http://127.0.0.1:*/"], &[]);
        for url in [
            "https://shop.example/hooks",
            "https://SHOP.example:443/hooks/a/b?token=../x",
            "https://a.b.run.example/any/%2F",
            "http://127.0.0.1:8080",
        ] {
            assert!(policy.check_url(url).is_ok(), "{url}");
        }

        for url in [
            "http://shop.example/hooks",
            "https://shop.example:8443/hooks",
            "https://shop.example/hooksx",
            "https://shop.example/hooks/../admin",
            "https://shop.example/hooks/%2e%2E/admin",
            "https://shop.example/hooks/..%2Fadmin",
            "https://shop.example/hooks/..;/admin",
            "https://shop.example.other.example/hooks",
            "https://run.example/",
            "https://xrun.example/",
            "http://127.0.0.1.other.example:80/",
            "http://127.0.0.2:80/",
        ] {
            assert_eq!(policy.check_url(url), Err(UrlRefusal::NotListed), "{url}");
        }

        for url in [
            "",
            "shop.example/hooks",
            "file:///hooks",
            "https://shop.example@other.example/hooks",
            "https://shop.example\\@other.example/hooks",
            "https://shop.example/hooks#x",
            "https://shop.example/hooks\r\nHost: other",
        ] {
            assert_eq!(policy.check_url(url), Err(UrlRefusal::Malformed), "{url}");
        }

        assert_eq!(PushPolicy::default().check_url("https://shop.example/"), Err(UrlRefusal::Off));
    }

    #[test]
    fn a_malformed_prefix_is_rejected() {
        for text in
            ["*", "shop.example", "https://*", "https://a*.example", "https://a.example/*", "https://a.example?x"]
        {
            assert!(text.parse::<UrlPrefix>().is_err(), "{text}");
        }
        assert!("http://[::1]:*".parse::<UrlPrefix>().is_ok());
    }

    #[test]
    fn a_name_may_resolve_only_to_public_or_listed_addresses() {
        let policy = policy(&[], &["10.1.0.0/16", "fd00::7"]);
        let allows = |host, address: &str| policy.allows_address(host, address.parse().unwrap());
        for address in ["93.184.216.34", "2606:2800::1", "64:ff9b::5db8:d822", "10.1.2.3", "::ffff:10.1.2.3", "fd00::7"]
        {
            assert!(allows("shop.example", address), "{address}");
        }
        let refused = "127.0.0.1 0.0.0.0 10.2.0.1 100.64.0.1 169.254.0.7 172.31.0.1 192.168.1.1 224.0.0.1 \
                       255.255.255.255 :: ::1 ::ffff:127.0.0.1 ::7f00:1 64:ff9b::a00:1 2002:a00:1:: \
                       fd00::8 fe80::1 ff02::1";
        for address in refused.split(' ') {
            assert!(!allows("shop.example", address), "{address}");
        }
        assert!(allows("localhost", "127.0.0.1") && allows("localhost", "::1"));
        assert!(!allows("localhost", "93.184.216.34"));
    }
}
