//! Runs `quorate gateway`, which serves clients at one address and forwards their requests to the nodes.

use parking_lot::Mutex;
use quorate_client::{ClientError, Reason};
use quorate_commands::{Connect, Failure, Gateway, Output, notice, stop_requested_despite_hangup};
use quorate_server::env::accepting;
use quorate_server::{Config, Upstream, is_loopback, reload_certificates, secure_gateway, serve_gateway, telemetry};
use serde_json::json;
use std::sync::Arc;
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

/// The beginnings of the values that `--set` accepts.
const SETTINGS: [&str; 6] =
    ["http.", "limits.", "cluster.insecure=", "tls.certificate_file=", "tls.key_file=", "tls.trusted_proxies="];

fn configuration(settings: &[String]) -> Result<Config, Failure> {
    if let Some(other) = settings.iter().find(|setting| !SETTINGS.iter().any(|known| setting.starts_with(known))) {
        return Err(Failure::usage(format!(
            "--set {other}: a gateway has only the sections http and limits, and tls.certificate_file, tls.key_file, \
             tls.trusted_proxies and cluster.insecure"
        )));
    }
    // `Config::load` requires these settings of a node, although the gateway never reads them.
    let unused = ["node.id=1", "node.data_dir=unused", "cluster.voters=1=127.0.0.1:50052"].map(String::from);
    Config::load(None, [], &[&unused, settings].concat()).map_err(|error| Failure::usage(error.to_string()))
}

/// Refuses to take keys from clients that use TLS, and then pass them on to another machine in plaintext.
fn check_upstream(config: &Config, connect: &Connect) -> Result<(), Failure> {
    let has_tls_clients = config.tls.files.is_some() || !config.tls.trusted_proxies.is_empty();
    match connect.plaintext_servers()?.iter().find(|server| !is_loopback(server)) {
        Some(server) if has_tls_clients && !config.cluster.insecure => Err(Failure::usage(format!(
            "the gateway's clients use TLS, but their keys would go on to {server} in plaintext; pass --ca-file, or \
             --set cluster.insecure=true for an open cluster"
        ))),
        _ => Ok(()),
    }
}

pub(super) async fn run(command: &Gateway, connect: &Connect, output: Output) -> Result<(), Failure> {
    let config = configuration(&command.set)?;
    check_upstream(&config, connect)?;

    // Each request takes the current proxy, which SIGHUP replaces.
    let current = Arc::new(Mutex::new(connect.proxy()?));
    let proxies = Arc::clone(&current);
    let upstream: Upstream = Arc::new(move |request, is_stream| {
        let proxy = proxies.lock().clone();
        let failed = |error: ClientError| {
            (Reason::parse(error.reason()).unwrap_or(Reason::Internal), error.message().to_owned())
        };
        Box::pin(async move {
            let response = if is_stream { proxy.forward(request).await } else { proxy.forward_call(request).await };
            response.map_err(failed)
        })
    });

    let socket = TcpListener::bind(&command.listen).await.and_then(accepting);
    let mut socket = socket.map_err(|error| Failure::new(format!("--listen {}: {error}", command.listen)))?;
    let stopped = stop_requested_despite_hangup()?;
    let draining = CancellationToken::new();
    let mut hangup = signal(SignalKind::hangup())?;
    if let Some(files) = config.tls.files.clone() {
        // The log reports a renewed certificate, and files that can't be used.
        telemetry::install(&config.log).map_err(|error| Failure::new(error.to_string()))?;
        socket = secure_gateway(socket, files, draining.clone()).map_err(|error| Failure::new(error.to_string()))?;
    }
    let address = &socket.local_address;
    let scheme = if config.tls.files.is_some() { "https" } else { "http" };
    output.result(&json!({ "address": address }), || format!("listening at {scheme}://{address}/"))?;

    let stopping = async {
        let reloading = async {
            while hangup.recv().await.is_some() {
                reload_certificates();
                // The new proxy reads the certificates again. Requests in flight keep the old proxy's connections.
                match connect.proxy().map(|proxy| *current.lock() = proxy) {
                    Ok(()) => notice!("SIGHUP: reloaded the certificates for the nodes"),
                    Err(failure) => notice!("SIGHUP: the earlier certificates stay in use: {failure}"),
                }
            }
        };
        tokio::select! {
            () = stopped => {}
            () = reloading => {}
        }
        draining.cancel();
        Ok(())
    };
    tokio::try_join!(serve_gateway(socket, &config, upstream, draining.clone()), stopping)?;
    Ok(())
}
