//! Rejects requests from web pages of other sites. Any page can make a browser send requests to every address that the
//! browser reaches, including a broker on the same machine. Two checks prevent this:
//!
//! - The origin check rejects cross-origin requests, which browsers mark with `Origin` or `Sec-Fetch-Site`.
//! - The host check prevents DNS rebinding, where a site points its own name at the broker so that its pages become
//!   same-origin. It applies to loopback connections, and to browsers at any address: behind a published container
//!   port, a local browser's connection comes from the bridge's address.

use std::net::IpAddr;

use http::header::{
    ACCEPT_LANGUAGE, ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN,
    ACCESS_CONTROL_EXPOSE_HEADERS, ACCESS_CONTROL_MAX_AGE, ACCESS_CONTROL_REQUEST_HEADERS, HOST, ORIGIN, USER_AGENT,
    VARY,
};
use http::{Extensions, HeaderMap, HeaderName, HeaderValue, Request, Response, StatusCode};
use quorate_model::Reason;
use tonic::body::Body;

use crate::error::Failure;

const SEC_FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");
const SEC_FETCH_MODE: HeaderName = HeaderName::from_static("sec-fetch-mode");

/// The settings that decide which web pages may send requests.
#[derive(Clone, Debug)]
pub struct Guard {
    /// Allowed origins besides the gateway's own, such as `https://console.example.com`.
    pub origins: Vec<String>,
    /// Host names that browsers and loopback clients may use, besides `localhost` and IP addresses.
    pub hosts: Vec<String>,
    /// Whether a request comes from the same machine.
    pub is_local: fn(&Extensions) -> bool,
}

/// The CORS state of an admitted request.
pub(crate) struct Cors {
    /// The allowed origin of a cross-origin request.
    origin: Option<HeaderValue>,
}

impl Guard {
    pub(crate) fn admit<B>(&self, request: &Request<B>) -> Result<Cors, Failure> {
        let text =
            |name: &HeaderName| request.headers().get(name).map(|value| String::from_utf8_lossy(value.as_bytes()));
        // HTTP/2 carries the host in the URI.
        let host = request.uri().authority().map(|host| host.as_str().into()).or_else(|| text(&HOST));
        let origin = text(&ORIGIN);
        let is_listed = origin.as_ref().is_some_and(|origin| self.origins.iter().any(|allowed| allowed == origin));
        // DNS rebinding doesn't work over TLS, because the broker has no certificate for the other site's name.
        let is_tls =
            request.uri().scheme_str() == Some("https") || origin.as_ref().is_some_and(|it| it.starts_with("https://"));
        let sender = if (self.is_local)(request.extensions()) {
            Some("requests from this machine")
        } else {
            (is_browser(request.headers()) && !is_listed && !is_tls).then_some("browsers")
        };
        if let (Some(sender), Some(host)) = (sender, host.as_ref().filter(|host| !self.is_allowed_host(host))) {
            let text = format!("{sender} can't use the name {host:?}; http.hosts allows it");
            return Err(Failure::new(Reason::ForeignOrigin, text).with("host", host));
        }
        let Some(origin) = origin else {
            // A browser sends no `Origin` when it follows a link or loads an image, so `Sec-Fetch-Site` decides.
            return match text(&SEC_FETCH_SITE).as_deref() {
                Some("cross-site" | "same-site") => Err(foreign("a page of another site")),
                _ => Ok(Cors { origin: None }),
            };
        };
        if origin.split_once("://").is_some_and(|(_, site)| host.is_some_and(|host| host == site)) {
            return Ok(Cors { origin: None });
        }
        if is_listed { Ok(Cors { origin: request.headers().get(ORIGIN).cloned() }) } else { Err(foreign(&origin)) }
    }

    /// Whether a `host` or `host:port` is allowed. An empty host is allowed, because a browser always sends a name.
    fn is_allowed_host(&self, host: &str) -> bool {
        let without_port = host.rsplit_once(':').filter(|(_, port)| port.bytes().all(|byte| byte.is_ascii_digit()));
        let name = without_port.map_or(host, |(name, _)| name).trim_matches(['[', ']']);
        name.is_empty()
            || name.parse::<IpAddr>().is_ok()
            || name.eq_ignore_ascii_case("localhost")
            || name.to_ascii_lowercase().ends_with(".localhost")
            || self.hosts.iter().any(|own| own.eq_ignore_ascii_case(name))
    }
}

/// Whether a request comes from a browser.
///
/// A same-origin GET over plain HTTP has neither `Origin` nor `Sec-Fetch-Site`, and some browsers let a page replace
/// `User-Agent`. But browsers also add `Accept-Language`. So does `fetch` in Node.js, which is recognised by sending
/// `Sec-Fetch-Mode` without `Sec-Fetch-Site`: a page can't set either.
fn is_browser(headers: &HeaderMap) -> bool {
    // The `User-Agent` of every browser contains `Gecko`. Looking for `Mozilla` would also match PowerShell.
    let names_engine = |agent: &HeaderValue| agent.as_bytes().windows(5).any(|word| word == b"Gecko");
    headers.contains_key(ORIGIN)
        || headers.contains_key(SEC_FETCH_SITE)
        || headers.get(USER_AGENT).is_some_and(names_engine)
        || (headers.contains_key(ACCEPT_LANGUAGE) && !headers.contains_key(SEC_FETCH_MODE))
}

fn foreign(origin: &str) -> Failure {
    let text = format!("web pages of {origin} can't send requests here; http.origins allows it");
    Failure::new(Reason::ForeignOrigin, text).with("origin", origin)
}

impl Cors {
    /// Answers a CORS preflight request.
    pub(crate) fn preflight(&self, request: &HeaderMap) -> Response<Body> {
        let mut response = Response::new(Body::empty());
        *response.status_mut() = StatusCode::NO_CONTENT;
        if self.origin.is_some() {
            let headers = response.headers_mut();
            let methods = HeaderValue::from_static("GET, HEAD, POST, PUT, PATCH, DELETE");
            headers.insert(ACCESS_CONTROL_ALLOW_METHODS, methods);
            headers.insert(ACCESS_CONTROL_MAX_AGE, HeaderValue::from_static("600"));
            if let Some(names) = request.get(ACCESS_CONTROL_REQUEST_HEADERS) {
                headers.insert(ACCESS_CONTROL_ALLOW_HEADERS, names.clone());
            }
        }
        self.permit(response)
    }

    /// Adds the CORS headers that let the page read the response.
    pub(crate) fn permit(&self, mut response: Response<Body>) -> Response<Body> {
        if let Some(origin) = &self.origin {
            response.headers_mut().insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin.clone());
            let exposed = HeaderValue::from_static("retry-after, www-authenticate");
            response.headers_mut().insert(ACCESS_CONTROL_EXPOSE_HEADERS, exposed);
            response.headers_mut().insert(VARY, HeaderValue::from_static("origin"));
        }
        response
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn guard(is_local: fn(&Extensions) -> bool) -> Guard {
        Guard {
            origins: vec!["https://console.example".to_owned()],
            hosts: vec!["broker.example".to_owned(), "b".to_owned()],
            is_local,
        }
    }

    fn request(headers: &[(&str, &str)]) -> Request<()> {
        let request =
            headers.iter().fold(Request::get("/v1/topics"), |request, (name, value)| request.header(*name, *value));
        request.body(()).unwrap()
    }

    #[test]
    fn cross_origin_requests_are_rejected_unless_their_origin_is_listed() {
        let guard = guard(|_| false);
        let passes = |headers: &[(&str, &str)]| guard.admit(&request(headers)).is_ok();
        assert!(passes(&[]), "a program");
        assert!(passes(&[("host", "b:50051"), ("origin", "http://b:50051"), ("sec-fetch-site", "same-origin")]));
        assert!(passes(&[("host", "b:50051"), ("sec-fetch-site", "none")]), "a typed address");
        assert!(passes(&[
            ("host", "b:50051"),
            ("origin", "https://console.example"),
            ("sec-fetch-site", "cross-site")
        ]));
        assert!(!passes(&[("host", "b:50051"), ("origin", "http://b:80")]), "another port");
        assert!(!passes(&[("host", "b:50051"), ("origin", "https://evil.example")]));
        assert!(!passes(&[("host", "b:50051"), ("origin", "null")]), "a file or a sandbox");
        assert!(!passes(&[("host", "b:50051"), ("sec-fetch-site", "cross-site")]), "an image");
    }

    #[test]
    fn remote_browsers_need_an_allowed_host_and_programs_do_not() {
        let guard = guard(|_| false);
        let passes =
            |host, headers: &[(&str, &str)]| guard.admit(&request(&[&[("host", host)], headers].concat())).is_ok();
        let origin = [("origin", "http://site.example:50051"), ("sec-fetch-site", "same-origin")];
        assert!(!passes("site.example:50051", &origin));
        for browser in [
            [("user-agent", "Mozilla/5.0 (X11) AppleWebKit/537.36 (KHTML, like Gecko)"), ("accept", "*/*")],
            [("user-agent", "curl/8.5.0"), ("accept-language", "*")],
            [("sec-fetch-mode", "cors"), ("sec-fetch-site", "same-origin")],
        ] {
            assert!(!passes("site.example:50051", &browser) && !passes("a{b.example", &browser), "{browser:?}");
            assert!(["localhost:1", "172.17.0.2:1", "[::1]", "broker.example"].iter().all(|it| passes(it, &browser)));
        }
        for program in [
            [("user-agent", "curl/8.5.0"), ("accept", "*/*")],
            [("accept-language", "*"), ("sec-fetch-mode", "cors")],
            [("user-agent", "Mozilla/5.0 (Windows NT 10.0) PowerShell/7.4.0"), ("accept", "*/*")],
        ] {
            assert!(passes("broker-1:50051", &program), "{program:?}");
        }
        assert!(passes("broker-1:50051", &[("origin", "https://broker-1:50051")]), "a page served over TLS");
    }

    #[test]
    fn loopback_clients_need_an_allowed_host() {
        let guard = guard(|_| true);
        let passes = |host: &str| guard.admit(&request(&[("host", host)])).is_ok();
        for own in ["127.0.0.1:50051", "[::1]:50051", "localhost", "LOCALHOST:50051", "a.localhost:1", "broker.example"]
        {
            assert!(passes(own), "{own}");
        }
        assert!(!passes("evil.example:50051"));
        assert!(!passes("a{b.evil.example"), "a name that is no valid URI authority");
        let answer = guard.admit(&request(&[("host", "evil.example")])).err().unwrap();
        assert_eq!(answer.into_response(false).status(), StatusCode::FORBIDDEN);
    }
}
