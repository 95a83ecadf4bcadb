//! Walks the descriptors of every service that clients can reach, so that a new RPC is tested without being listed.
//! `HOSTILE_SEED` and `HOSTILE_ROUNDS` select another run, or a longer one.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use futures::future::join_all;
use prost::Message;
use prost_reflect::{DescriptorPool, MethodDescriptor};

use super::assert_unharmed;
use super::grpc::{Connection, frame};
use super::values::{Values, first_message};
use crate::support::Cluster;

/// The number of requests for each method in a round. The first is plausible, the second has damaged bytes, and the
/// others have boundary values in some fields.
const REQUESTS: u32 = 8;

/// Streams and long polls are cancelled after this time.
const CALL_TIME: Duration = Duration::from_millis(300);

/// The gRPC status with which a node answers if a handler has panicked or met a bug.
const INTERNAL: u32 = 13;

/// All methods of the public protos.
pub(crate) fn methods() -> Vec<MethodDescriptor> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../proto");
    let directories = ["quorate/v1", "google/pubsub/v1", "google/iam/v1"].map(|it| root.join(it).read_dir().unwrap());
    let files: BTreeSet<_> = directories.into_iter().flatten().map(|entry| entry.unwrap().path()).collect();
    let pool = DescriptorPool::from_file_descriptor_set(protox::compile(files, [&root]).unwrap()).unwrap();
    let mut methods: Vec<_> = pool.services().flat_map(|service| service.methods().collect::<Vec<_>>()).collect();
    // Each round creates and publishes first, and deletes last.
    let prefixes = ["Create", "PutSchedule", "Publish", "Pull", "", "Seek", "Purge", "Detach", "Delete"];
    methods.sort_by_key(|method| {
        prefixes.iter().position(|it| !it.is_empty() && method.name().starts_with(it)).unwrap_or(4)
    });
    methods
}

#[test]
fn a_node_survives_boundary_values_and_mutated_requests_on_every_rpc() {
    let setting = |name, default| std::env::var(name).map_or(default, |value| value.parse().unwrap());
    let seed = setting("HOSTILE_SEED", 49);
    let rounds = setting("HOSTILE_ROUNDS", 4);
    let cluster = Cluster::start(1);
    let methods = methods();
    let mut values = Values::new(seed);
    create_resources(&cluster);

    let runtime = tokio::runtime::Runtime::new().unwrap();
    let connection = runtime.block_on(Connection::open(&cluster.node(1).client, ""));
    let mut served = BTreeSet::new();
    for (round, method) in (0..rounds).flat_map(|round| methods.iter().map(move |method| (round, method))) {
        let path = format!("{}/{}", method.parent_service().full_name(), method.name());
        values.begin(round, &path);
        // The plausible request goes first and alone, so that it finds its resources before another request can change
        // them.
        for requests in [0..1, 1..REQUESTS] {
            let request = |number: u32| build_request(&mut values, method, number);
            let requests: Vec<_> = requests.map(request).collect();
            let is_unary = !method.is_server_streaming() && requests.len() == 1;
            let time = if is_unary { 20 * CALL_TIME } else { CALL_TIME };
            let calls = requests.iter().map(|(.., body)| connection.call(&path, body.clone(), false, time));
            for ((number, messages, _), response) in requests.iter().zip(runtime.block_on(join_all(calls))) {
                let Some(response) = response else {
                    // The call timed out. A stream that stays open counts as served, because a refused stream ends at
                    // once.
                    served.extend((*number == 0 && method.is_server_streaming()).then(|| path.clone()));
                    continue;
                };
                let is_undecodable = *number == 1 && response.text.contains("failed to decode");
                let shown = || format!("{messages:?}").chars().take(3_000).collect::<String>();
                assert!(
                    response.code != INTERNAL || is_undecodable,
                    "seed {seed}: {path}: {}: {}",
                    response.text,
                    shown()
                );
                if response.code == 0 {
                    served.insert(path.clone());
                }
                first_message(method.output(), &response.body).iter().for_each(|message| values.learn(message));
            }
        }
        assert_unharmed(&cluster, &format!("seed {seed}, round {round}, {path}"));
    }

    let never: Vec<_> =
        methods.iter().map(MethodDescriptor::name).filter(|name| !served.iter().any(|it| it.ends_with(name))).collect();
    println!("{} of {} methods were served; never: {never:?}", served.len(), methods.len());
    assert!(3 * served.len() > 2 * methods.len(), "most requests must get past validation");

    // A restart applies every entry that the requests have committed again.
    cluster.line("dev kill 1").ok();
    cluster.line("dev restart 1").ok();
    cluster.line("topic ls").ok();
    assert_unharmed(&cluster, &format!("seed {seed}, after a restart"));
}

/// Creates the resources that plausible requests name.
fn create_resources(cluster: &Cluster) {
    cluster.line("topic create events --keyed").ok();
    cluster.line("kv create settings").ok();
    cluster.line("kv put settings key:other 1").ok();
    cluster.line("topic create shop.sagas --keyed --partitions 1").ok();
    cluster.line("group seek readers --topic events --to earliest").ok();
    // Without this quota, a request with an extreme partition count would make the rest of the run slow.
    cluster.line("access quota set * --partitions 50").ok();
}

/// Builds the request with this number; see [`REQUESTS`]. Returns the number, the messages, and the encoded body.
fn build_request(
    values: &mut Values,
    method: &MethodDescriptor,
    number: u32,
) -> (u32, Vec<prost_reflect::DynamicMessage>, Vec<u8>) {
    values.hostile_one_in = [0, 0, 1, 3, 6, 6, 12, 12][number as usize];
    let count = if method.is_client_streaming() { 3 } else { 1 };
    let messages: Vec<_> = (0..count).map(|_| values.message(&method.input(), 4)).collect();
    let mut encoded: Vec<_> = messages.iter().map(Message::encode_to_vec).collect();
    if number == 1 {
        encoded[0] = values.damage(std::mem::take(&mut encoded[0]));
    }
    (number, messages, encoded.iter().flat_map(|message| frame(message)).collect::<Vec<u8>>())
}
