//! A stand-in for a node of an older release: a gRPC proxy that knows only that release's `.proto` files.
//!
//! Like the real node, the stand-in answers a newer RPC with `UNIMPLEMENTED`, ignores newer fields of a request, sends
//! no newer field, and describes the older API through reflection. A node of this version does the work behind it.

#![allow(clippy::unwrap_used)]

use std::fs;
use std::future::ready;
use std::process::Command;

use axum::extract::Request;
use futures::StreamExt as _;
use prost::Message as _;
use prost_reflect::{DescriptorPool, DynamicMessage, MessageDescriptor, Value};
use tokio::net::TcpListener;
use tokio::runtime::Runtime;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::service::Routes;
use tonic::transport::server::TcpIncoming;
use tonic::transport::{Channel, Server};
use tonic::{Status, Streaming};

use super::{Cluster, Running};

/// The stand-in runs as long as this value lives.
pub(crate) struct OlderNode {
    pub(crate) address: String,
    _node: Running,
    _runtime: Runtime,
}

impl OlderNode {
    /// Puts a stand-in for the release with this commit in front of a cluster's only node.
    pub(crate) fn in_front_of(cluster: &Cluster, commit: &str) -> Self {
        let api = api_of(commit);
        let runtime = Runtime::new().unwrap();
        let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
        let address = listener.local_addr().unwrap().to_string();
        runtime.spawn(serve(listener, api, cluster.node(1).client.clone()));

        // Clients call the address in the cluster map, and would otherwise bypass the stand-in.
        cluster.line("dev kill 1").ok();
        let node = cluster.start_server(1, &[&format!("node.client_address={address}")]);
        super::eventually("the cluster map names the stand-in", || {
            cluster.line("cluster status -o json").text().contains(&address).then_some(())
        });
        Self { address, _node: node, _runtime: runtime }
    }
}

/// Compiles the public `.proto` files of a commit. A shallow clone lacks them.
fn api_of(commit: &str) -> DescriptorPool {
    let directory = tempfile::tempdir().unwrap();
    let mut extract = Command::new("sh");
    extract.args(["-c", r#"git -C ../.. archive "$0" proto | tar -x -C "$1""#, commit]).arg(directory.path());
    assert!(extract.status().unwrap().success(), "git lacks {commit}; run `git fetch --unshallow`");

    let root = directory.path().join("proto");
    let files = fs::read_dir(root.join("quorate/v1")).unwrap().map(|entry| entry.unwrap().path());
    DescriptorPool::from_file_descriptor_set(protox::compile(files, [&root]).unwrap()).unwrap()
}

async fn serve(listener: TcpListener, api: DescriptorPool, node_address: String) {
    let node = Channel::from_shared(format!("http://{node_address}")).unwrap().connect_lazy();
    let files = prost_types::FileDescriptorSet { file: api.file_descriptor_protos().cloned().collect() };
    let reflection = tonic_reflection::server::Builder::configure().register_file_descriptor_set(files);

    let router = Routes::new(reflection.build_v1().unwrap()).into_axum_router();
    let router = router.fallback(move |request| forward(api, node, request));
    Server::builder().add_routes(router.into()).serve_with_incoming(TcpIncoming::from(listener)).await.unwrap();
}

/// Forwards a call as two streams, because a unary call looks the same on the wire.
async fn forward(api: DescriptorPool, node: Channel, request: Request) -> http::Response<tonic::body::Body> {
    let path = request.uri().path_and_query().unwrap().clone();
    let (service, name) = path.path()[1..].split_once('/').unwrap();
    let method = api.get_service_by_name(service).and_then(|service| service.methods().find(|it| it.name() == name));
    let Some(method) = method else { return Status::unimplemented("").into_http() };

    let call_node = tower::service_fn(|request: tonic::Request<Streaming<DynamicMessage>>| {
        let mut client = tonic::client::Grpc::new(node.clone());
        let request = request.map(|messages| messages.filter_map(|message| ready(message.ok())));
        let path = path.clone();
        let codec = KnownFields(method.output());
        async move {
            client.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
            client.streaming(request, path, codec).await
        }
    });
    tonic::server::Grpc::new(KnownFields(method.input())).streaming(call_node, request).await
}

/// A codec that decodes messages of one type, and drops the fields that the type lacks.
#[derive(Clone)]
struct KnownFields(MessageDescriptor);

impl Codec for KnownFields {
    type Encode = DynamicMessage;
    type Decode = DynamicMessage;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        self.clone()
    }

    fn decoder(&mut self) -> Self {
        self.clone()
    }
}

impl Encoder for KnownFields {
    type Item = DynamicMessage;
    type Error = Status;

    fn encode(&mut self, message: DynamicMessage, bytes: &mut EncodeBuf<'_>) -> Result<(), Status> {
        message.encode(bytes).map_err(|error| Status::internal(error.to_string()))
    }
}

impl Decoder for KnownFields {
    type Item = DynamicMessage;
    type Error = Status;

    fn decode(&mut self, bytes: &mut DecodeBuf<'_>) -> Result<Option<DynamicMessage>, Status> {
        let mut message = DynamicMessage::decode(self.0.clone(), bytes).unwrap();
        drop_unknown_fields(&mut message);
        Ok(Some(message))
    }
}

fn drop_unknown_fields(message: &mut DynamicMessage) {
    message.take_unknown_fields().for_each(drop);
    for (_, value) in message.fields_mut() {
        let values: Vec<&mut Value> = match value {
            Value::List(list) => list.iter_mut().collect(),
            Value::Map(map) => map.values_mut().collect(),
            single => vec![single],
        };
        values.into_iter().filter_map(Value::as_message_mut).for_each(drop_unknown_fields);
    }
}
