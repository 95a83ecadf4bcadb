//! Which web pages may send HTTP requests to this node.

use http::Extensions;
use quorate_broker::connections::{Connection, is_loopback};
use quorate_gateway::Guard;

use crate::config::Config;

/// The guard of a node's gateway.
pub(crate) fn guard(config: &Config) -> Guard {
    let own = config.node.client_address.as_deref().and_then(|address| address.rsplit_once(':'));
    let own = own.map(|(host, _)| host.to_owned());
    let hosts = config.http.hosts.iter().chain(&config.tls.names).cloned().chain(own).collect();
    Guard { origins: config.http.origins.clone(), hosts, is_local }
}

fn is_local(request: &Extensions) -> bool {
    is_loopback(request.get::<Connection>().and_then(Connection::from))
}
