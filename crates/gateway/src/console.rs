//! Serves the static files of the web console, which loads all its data through the HTTP API.

use bytes::Bytes;
use http::header::{CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS};
use http::{HeaderValue, Method, Response};
use http_body_util::Full;
use quorate_model::Reason;
use tonic::body::Body;

use crate::response::document;

macro_rules! embedded {
    ($($name:literal,)*) => { &[$(($name, include_str!(concat!("../console/", $name)))),*] };
}

/// The names and contents of the files, which are served under `/console/`.
const FILES: &[(&str, &str)] = embedded![
    "api/client.js",
    "api/groups.js",
    "api/message-states.js",
    "api/redrive.js",
    "api/sagas.js",
    "api/schedules.js",
    "api/stores.js",
    "app.js",
    "format.js",
    "icon.svg",
    "index.html",
    "messages/binary.js",
    "messages/decoding.js",
    "messages/envelope.js",
    "messages/json.js",
    "messages/payload.js",
    "messages/results.js",
    "messages/scan.js",
    "pages/access.js",
    "pages/audit.js",
    "pages/dead-letters.js",
    "pages/delivery-fields.js",
    "pages/flow-layout.js",
    "pages/flow.js",
    "pages/group-forms.js",
    "pages/groups.js",
    "pages/message.js",
    "pages/missing.js",
    "pages/node-forms.js",
    "pages/nodes.js",
    "pages/overview.js",
    "pages/remedies.js",
    "pages/removal.js",
    "pages/retention-fields.js",
    "pages/saga.js",
    "pages/sagas.js",
    "pages/schedule-forms.js",
    "pages/schedule-last-run.js",
    "pages/schedule.js",
    "pages/schedules.js",
    "pages/schema-forms.js",
    "pages/schemas.js",
    "pages/sign-in.js",
    "pages/store-forms.js",
    "pages/store-values.js",
    "pages/subscription-forms.js",
    "pages/subscription-messages.js",
    "pages/subscription-status.js",
    "pages/subscription.js",
    "pages/subscriptions.js",
    "pages/topic-forms.js",
    "pages/topic-kinds.js",
    "pages/topic-messages.js",
    "pages/topic.js",
    "pages/topics.js",
    "pages/transactions.js",
    "preact.js",
    "router.js",
    "state/caller.js",
    "state/cluster.js",
    "state/figures.js",
    "state/findings.js",
    "state/history.js",
    "state/metrics.js",
    "state/redriven.js",
    "state/resources.js",
    "styles/components.css",
    "styles/controls.css",
    "styles/layout.css",
    "styles/pages.css",
    "ui/chart.js",
    "ui/dialog.js",
    "ui/forecast.js",
    "ui/message-status.js",
    "ui/parts.js",
    "ui/polling.js",
    "ui/scroll.js",
    "ui/search-form.js",
    "ui/sidebar.js",
    "ui/table.js",
    "vendor/htm/LICENSE",
    "vendor/htm/htm.umd.js",
    "vendor/preact/LICENSE",
    "vendor/preact/hooks.mjs",
    "vendor/preact/preact.mjs",
    "vendor/uplot/LICENSE",
    "vendor/uplot/uPlot.iife.min.js",
    "vendor/uplot/uPlot.min.css",
];

/// The content security policy. The page can't contact other origins, be embedded in a frame, run inline code, or turn
/// a string into markup.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src 'self'; \
                      form-action 'none'; base-uri 'none'; frame-ancestors 'none'; \
                      require-trusted-types-for 'script'; trusted-types 'none'";

fn media_type(name: &str) -> &'static str {
    match name.rsplit('.').next() {
        Some("html") => "text/html; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("js" | "mjs") => "text/javascript; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "text/plain; charset=utf-8",
    }
}

/// The response for a console file. `None` if the path names none.
pub(crate) fn file(method: &Method, path: &str) -> Option<Response<Body>> {
    if path == "/advice.json" {
        let advice = Reason::ALL.iter().map(|reason| (reason.as_str(), reason.advice()));
        return Some(document(serde_json::Value::from_iter(advice).to_string()));
    }
    let name = if path == "/" { "index.html" } else { path.strip_prefix("/console/")? };
    let (_, content) = FILES.iter().find(|(known, _)| *known == name && method == Method::GET)?;
    let mut response = Response::new(Body::new(Full::new(Bytes::from_static(content.as_bytes()))));
    let headers = [
        (CONTENT_TYPE, media_type(name)),
        // The browser must not reuse a file unchecked, because the next node that it reaches may run another version.
        (CACHE_CONTROL, "no-cache"),
        (CONTENT_SECURITY_POLICY, POLICY),
        (REFERRER_POLICY, "no-referrer"),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
    ];
    response.headers_mut().extend(headers.map(|(name, value)| (name, HeaderValue::from_static(value))));
    Some(response)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use std::path::{Path, PathBuf};

    #[test]
    fn every_script_style_image_and_license_in_the_console_directory_is_served() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("console");
        let mut paths: Vec<PathBuf> = vec![root.clone()];
        while let Some(path) = paths.pop() {
            let name = path.strip_prefix(&root).unwrap().to_str().unwrap();
            if path.is_dir() {
                paths.extend(path.read_dir().unwrap().map(|entry| entry.unwrap().path()));
            } else if [".js", ".mjs", ".css", ".svg", "LICENSE"].iter().any(|ending| name.ends_with(ending)) {
                assert!(file(&Method::GET, &format!("/console/{name}")).is_some(), "add {name} to FILES");
            }
        }
    }

    #[test]
    fn the_console_answers_only_get_requests_for_its_own_files() {
        for path in ["/console/", "/console/../Cargo.toml", "/console/vendor/refresh.sh", "/app.js", "/v1/topics"] {
            assert!(file(&Method::GET, path).is_none(), "{path}");
        }
        assert!(file(&Method::POST, "/").is_none());
        assert_eq!(file(&Method::GET, "/").unwrap().headers()[CONTENT_SECURITY_POLICY], POLICY);
    }
}
