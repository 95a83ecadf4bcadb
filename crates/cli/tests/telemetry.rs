//! Traces that reach a collector, and log files that rotate.

#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;
use std::fs;
use std::sync::Arc;

use axum::body::Bytes;
use opentelemetry::trace::{FutureExt, TraceContextExt, Tracer};
use opentelemetry::{Context, global};
use opentelemetry_otlp::{SpanExporter, WithExportConfig};
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::trace::v1::Span;
use opentelemetry_sdk::trace::SdkTracerProvider;
use parking_lot::Mutex;
use prost::Message as _;
use quorate_client::{Delivery, Message};
use tokio::runtime::Runtime;

use crate::support::{Cluster, eventually};

/// Starts a collector. Returns its URL, and the spans that it gets.
fn collector(runtime: &Runtime) -> (String, Arc<Mutex<Vec<Span>>>) {
    let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
    let url = format!("http://{}/v1/traces", listener.local_addr().unwrap());
    let spans = Arc::new(Mutex::new(Vec::new()));
    let received = Arc::clone(&spans);
    let receive = move |body: Bytes| {
        let resources = ExportTraceServiceRequest::decode(body).unwrap().resource_spans;
        received.lock().extend(resources.into_iter().flat_map(|it| it.scope_spans).flat_map(|it| it.spans));
        std::future::ready(())
    };
    runtime.spawn(
        axum::serve(listener, axum::Router::new().route("/v1/traces", axum::routing::post(receive))).into_future(),
    );
    (url, spans)
}

#[test]
fn publisher_brokers_and_subscriber_share_a_trace_across_a_failover() {
    let cluster = Cluster::start(3);
    let runtime = Runtime::new().unwrap();
    let (url, spans) = collector(&runtime);
    let exporter = SpanExporter::builder().with_http().with_endpoint(&url).build().unwrap();
    global::set_tracer_provider(SdkTracerProvider::builder().with_batch_exporter(exporter).build());
    cluster.line("dev kill all").ok();
    let mut nodes =
        BTreeMap::from([1, 2, 3].map(|id| (id, cluster.start_server(id, &[&format!("tracing.endpoint={url}")]))));
    eventually("the nodes are back", || (cluster.line("cluster health").code == Some(0)).then_some(()));
    for line in [
        "topic create orders",
        "topic create invoices",
        "subscription create billing --topic orders",
        "pub orders untraced",
    ] {
        cluster.line(line).ok();
    }
    let span = |name: &str| eventually(name, || spans.lock().iter().find(|span| span.name == name).cloned());

    let client = runtime.block_on(async { cluster.client() });
    let orders = runtime.block_on(client.publisher("orders").build()).unwrap();
    let checkout = Context::current_with_span(global::tracer("shop").start("checkout"));
    runtime.block_on(orders.publish(Message::new("tea")).with_context(checkout)).unwrap();
    span("store orders");
    nodes.remove(&cluster.leader("orders", 0));
    runtime.spawn(async move {
        let invoices = client.publisher("invoices").build().await.unwrap();
        let handler = |_: Delivery| {
            let invoices = invoices.clone();
            async move { invoices.publish(Message::new("invoice").deduplication_id("once")).await.map(drop) }
        };
        client.subscriber("billing").build().await.unwrap().run(1, handler).await
    });

    let root = span("checkout");
    for name in ["store orders", "deliver orders", "process orders"] {
        assert_eq!(span(name).parent_span_id, root.span_id, "{name}");
    }
    let parent = span("commit invoices").parent_span_id;
    eventually("the handler's span is the parent", || {
        spans.lock().iter().position(|it| it.span_id == parent && it.name == "process orders")
    });
    assert!(spans.lock().iter().all(|span| span.trace_id == root.trace_id), "untraced messages have no spans");
}

#[test]
fn log_files_are_limited_in_size_and_number() {
    let cluster = Cluster::start(1);
    let directory = tempfile::tempdir().unwrap();
    cluster.line("dev kill 1").ok();
    let server = format!("server --config {}", cluster.node(1).config.display());
    cluster.line(&format!("{server} --set log.file={}", directory.path().display())).fails(1, &["log.file"]);
    cluster
        .line(&format!("{server} --set tracing.endpoint=collector:4317"))
        .fails(1, &["tracing.endpoint", "/v1/traces"]);
    let file = format!("log.file={}/node.log", directory.path().display());
    let _node = cluster.start_server(
        1,
        &[&file, "log.file_bytes=4KiB", "log.files=3", "log.level=info,openraft=error,quorate::access=debug"],
    );
    let text = |name: &str| fs::read_to_string(directory.path().join(name)).unwrap_or_default();
    eventually("the node logs its start", || text("node.log").find("node started"));
    eventually("three files are left, without the first lines", || {
        cluster.line("topic ls");
        let files = ["node.log", "node.log.1", "node.log.2"].map(text);
        assert!(files.iter().all(|file| file.len() <= 4_096));
        let are_new = files.iter().all(|file| file.contains("ListTopics") && !file.contains("node started"));
        (are_new && fs::read_dir(directory.path()).unwrap().count() == 3).then_some(())
    });
}
