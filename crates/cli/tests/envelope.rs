//! End-to-end encryption and signatures: `quorate keyring`, the commands that use it, and the SDK.

#![allow(clippy::unwrap_used)]

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use futures::StreamExt;
use quorate_client::{Aggregate, Client, Delivery, Keyring, Message, Opener, Sealer, Unopened, Version};
use serde::{Deserialize, Serialize};

use crate::support::{Cluster, User, data, eventually, finish, shell, typed};

#[test]
fn keyring_commands_never_overwrite_or_lose_a_key() {
    let user = User::new();
    let expanded = |line: &str| line.replace("DIR", user.home().to_str().unwrap());
    let run = |line: &str| user.run(&expanded(line).split(' ').collect::<Vec<_>>());
    let mode = || fs::metadata(user.home().join("a")).unwrap().permissions().mode() & 0o777;
    let created = run("keyring create DIR/a --signer shop -o json").ok().objects();
    let key = created[0]["id"].as_str().unwrap();
    let signer = created[1]["id"].as_str().unwrap();
    assert_eq!(mode(), 0o600);
    run("keyring create DIR/a").fails(1, &["exists already"]);
    run("keyring create DIR/b --signer a/b").fails(1, &["signer name", "1 to 64"]);
    run("keyring rotate DIR/b").fails(1, &["/b", "No such file"]);
    run(&format!("keyring remove DIR/a {key}")).fails(1, &["is current"]);
    run("keyring activate DIR/a key-0").fails(1, &["no key key-0"]);

    fs::set_permissions(user.home().join("a"), fs::Permissions::from_mode(0o640)).unwrap();
    std::os::unix::fs::symlink("a", user.home().join("link")).unwrap();
    let rotate = || user.command(&["keyring", "rotate", &expanded("DIR/link")]).spawn().unwrap();
    let rotations: Vec<_> = (0..6).map(|_| rotate()).collect();
    rotations.into_iter().for_each(|child| drop(finish(child, &["keyring rotate"]).ok()));
    assert_eq!((run("keyring ls DIR/a -o json").ok().objects().len(), mode()), (8, 0o640));

    run("keyring export DIR/a DIR/public --public").ok();
    let public = fs::read_to_string(user.home().join("public")).unwrap();
    assert!(!public.contains("secret") && !public.contains("private_key"), "{public}");
    run(&format!("keyring activate DIR/public {signer}")).fails(1, &["can't sign"]);
    assert_eq!(run("keyring import DIR/public DIR/a -o json").ok().object()["added"].as_array().unwrap().len(), 7);
    run("keyring create DIR/c -o json").ok();
    let other = run("keyring ls DIR/c -o json").ok().object();
    let clash = fs::read_to_string(user.home().join("c")).unwrap().replace(other["id"].as_str().unwrap(), key);
    fs::write(user.home().join("c"), clash).unwrap();
    run("keyring import DIR/a DIR/c").fails(1, &["different keys", key]);

    run("pub t x --seal").fails(2, &["--keyring"]);
    run("pub t --blob DIR/a --seal").fails(2, &["--blob"]);
    run("pub t x --keyring DIR/a").fails(2, &["--seal"]);
    run("read t --signed-by shop").fails(2, &["--keyring"]);
}

#[test]
fn sealed_messages_are_stored_encrypted_and_those_that_fail_to_open_are_reported_and_dead_lettered() {
    let cluster = Cluster::start_with(1, &["--secure"]);
    let directory = tempfile::tempdir().unwrap();
    let run = |it: &str| typed(&cluster, directory.path(), it);
    let output = |it: &str| shell(&cluster, directory.path(), it);

    output(
        "quorate topic create t --partitions 1; quorate topic create dead
quorate subscription create s --topic t --max-attempts 1 --dead-letter-topic dead
quorate keyring create w.json --signer shop; quorate keyring export w.json r.json
quorate keyring export w.json forger.json; quorate keyring rotate forger.json --signer shop --activate
quorate keyring activate forger.json $(quorate keyring ls w.json | awk '/encrypt/ { print $1 }')
quorate pub t confidential-one --seal --keyring w.json",
    );
    run("quorate pub t x --seal --keyring r.json").fails(1, &["KEYRING_UNAVAILABLE", "no current encryption key"]);
    run("head -c 1048576 /dev/zero | quorate pub t --format whole --seal --keyring w.json")
        .fails(1, &["MESSAGE_TOO_LARGE", "includes the envelope"]);
    let stored = run("quorate read t --exit -o json").ok().object();
    let mut changed = data(&stored);
    let in_ciphertext = changed.len() - 85;
    changed[in_ciphertext] ^= 1;
    fs::write(directory.path().join("changed"), changed).unwrap();
    output(
        "quorate pub t --format whole -f changed; quorate pub t forged --seal --keyring forger.json; quorate pub t plain
quorate keyring rotate w.json --activate; quorate pub t confidential-two --seal --keyring w.json",
    );
    let reasons = ["ENVELOPE_INVALID", "ENVELOPE_UNTRUSTED_SIGNER", "ENVELOPE_REQUIRED", "ENVELOPE_KEY_MISSING"];
    let opened = run("quorate read t --exit --keyring r.json -o json").fails(3, &reasons).object();
    assert_eq!((&opened["data"], &opened["envelope"]["signer"]), (&"confidential-one".into(), &"shop".into()));
    let delivered =
        run("quorate sub s --count 5 --keyring r.json --signed-by shop -o json").fails(3, &reasons).object();
    assert_eq!(delivered["data"], "confidential-one");

    let id = stored["message_id"].as_str().unwrap();
    assert!(stored["publisher_id"].as_str().unwrap().starts_with("key:"), "{stored}");
    let others = ["quorate message ls t --count 1", "quorate read t --exit --count 1 --filter true"];
    let others =
        others.into_iter().chain([&*format!("quorate message get {id}")]).map(str::to_owned).collect::<Vec<_>>();
    for row in others.iter().map(|command| run(&format!("{command} -o json")).ok().object()).chain([opened, delivered])
    {
        assert_eq!(row["publisher_id"], stored["publisher_id"], "{row}");
    }

    rejected_messages_are_redriven(&cluster, directory.path());

    // Without a dead-letter topic, the rejected messages are redelivered forever. `sub --exit` must end all the same.
    output("quorate subscription create loop --topic t --from earliest --retry fixed:10ms");
    run("quorate sub loop --exit --keyring r.json").fails(3, &["couldn't be opened"]);

    copies_stay_sealed(&cluster, directory.path());
}

/// Checks that the four rejected messages are dead letters, and that one opens once the reader has its key.
fn rejected_messages_are_redriven(cluster: &Cluster, directory: &Path) {
    let run = |it: &str| typed(cluster, directory, it);
    let output = |it: &str| shell(cluster, directory, it);

    eventually("four dead letters", || (output("quorate read dead --exit -o json").lines().count() == 4).then_some(()));
    assert!(output("quorate read dead --exit -o json").contains("ENVELOPE_KEY_MISSING"));
    run("quorate read dead --exit --keyring w.json").fails(3, &["sealed for topic t, not dead"]);
    let letters = run("quorate read dead --exit --keyring w.json --sealed-for t -o raw").fails(3, &["3 messages"]);
    assert_eq!(letters.text(), "confidential-two\n");
    output("quorate keyring import r.json w.json; quorate dlq redrive dead");
    assert_eq!(run("quorate sub s --count 4 --keyring r.json -o raw").fails(3, &[]).text(), "confidential-two\n");
}

/// Checks that a restored message can be opened, and that neither the backup nor the node has any plaintext.
fn copies_stay_sealed(cluster: &Cluster, directory: &Path) {
    let run = |it: &str| typed(cluster, directory, it);
    let output = |it: &str| shell(cluster, directory, it);

    output("quorate backup create backup; quorate restore backup --topic t --as copy");
    assert_eq!(
        output("quorate read copy --exit --count 1 --keyring r.json --sealed-for t -o raw"),
        "confidential-one\n"
    );
    output("quorate topic create clear; quorate read t --exit --count 1 --keyring r.json -o json > opened.json");
    run(&format!("grep -ra confidential- backup {}", cluster.data_dir(1).display())).fails(1, &[]);
    output("quorate pub clear --format json -f opened.json");
}

#[derive(Default, Serialize, Deserialize)]
struct Balance(u64);

impl Aggregate for Balance {
    const SCHEMA: &'static str = "balance/1";
    type Event = u64;

    fn apply(&mut self, amount: u64) {
        self.0 += amount;
    }
}

#[test]
fn the_sdk_seals_the_messages_of_publishers_transactions_and_streams() {
    let cluster = Cluster::start(1);
    let directory = tempfile::tempdir().unwrap();
    shell(
        &cluster,
        directory.path(),
        "quorate keyring create keys.json --signer shop; quorate topic create accounts --keyed
quorate topic create t --partitions 1; quorate subscription create s --topic t --retry fixed:10ms",
    );
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let path = directory.path().join("keys.json");
    let uses = async { tokio::time::timeout(Duration::from_secs(60), use_the_sdk(&cluster, &path)).await };
    runtime.block_on(uses).unwrap();
}

async fn use_the_sdk(cluster: &Cluster, path: &Path) {
    let client = cluster.client();
    let keyring = Keyring::open(path).unwrap();
    let opener = Opener::new(keyring.clone()).signed_by(["shop"]);
    let publisher = client.publisher("t").keyring(keyring.clone()).build().await.unwrap();
    publisher.publish(Message::new("first").deduplication_id("1")).await.unwrap();
    let mut tx = client.transaction();
    tx.publish("t", Message::new("plain"));
    tx.publish("t", Sealer::new(keyring.clone()).seal("t", Message::new("last")).await.unwrap());
    tx.commit().await.unwrap();

    let mut reader = client.reader("t").stop_at_end().keyring(opener.clone()).build().await.unwrap();
    let read: Vec<_> = reader.by_ref().collect().await;
    assert_eq!(read[0].as_ref().unwrap().envelope.as_ref().unwrap().signer.as_deref(), Some("shop"));
    assert_eq!(read[1].as_ref().unwrap_err().metadata()["offset"], "1");
    assert_eq!((&read[2].as_ref().unwrap().data[..], reader.resume_positions()[&0]), (&b"last"[..], 3));

    // The handler's `?` nacks the unsealed message. On its second attempt, the handler acknowledges it explicitly.
    let mut subscriber = client.subscriber("s").keyring(opener.clone()).build().await.unwrap();
    let (sender, mut seen) = tokio::sync::mpsc::unbounded_channel();
    let handler = move |job: Result<Delivery, Unopened>| async move {
        let text = match job {
            Ok(job) => String::from_utf8(job.message.data.to_vec())?,
            Err(unopened) => {
                let error = unopened.error().clone();
                let delivery = unopened.into_delivery();
                (delivery.attempt > 1).then_some(()).ok_or(error)?;
                let text = delivery.last_error.split(':').next().unwrap().to_owned();
                delivery.ack().await?;
                text
            }
        };
        Ok::<_, Box<dyn std::error::Error + Send + Sync>>(sender.send(text)?)
    };
    let three = async { [seen.recv().await.unwrap(), seen.recv().await.unwrap(), seen.recv().await.unwrap()] };
    let mut texts = tokio::select! {
        ended = subscriber.run(2, handler) => panic!("{ended:?}"),
        texts = three => texts,
    };
    texts.sort();
    assert_eq!(texts, ["ENVELOPE_REQUIRED", "first", "last"]);
    client.publisher("t").build().await.unwrap().publish(Message::new("plain")).await.unwrap();
    subscriber.next().await.unwrap().unwrap().unwrap_err().ack().await.unwrap();
    subscriber.close(Duration::from_secs(30)).await.into_result().unwrap();

    use_sealed_streams(&client, keyring, opener).await;
}

/// Checks that a stream's events and snapshots are stored sealed, and that an aggregate is loaded from them.
async fn use_sealed_streams(client: &Client, keyring: Keyring, opener: Opener) {
    let accounts = client.streams("accounts").keyring(keyring, opener);
    let version = accounts.append("a", Version::NONE, [Message::new("5")]).await.unwrap();
    accounts.snapshot("a", version, &Balance(50)).await.unwrap();
    accounts.append("a", version, [Message::new("7")]).await.unwrap();
    // Wait until the client's map has the new topic.
    client.reader("accounts.snapshots").build().await.map(drop).unwrap();
    assert_eq!(accounts.load::<Balance>("a").await.unwrap().0.0, 57, "the sealed snapshot is used");
    for topic in ["accounts", "accounts.snapshots"] {
        assert!(client.streams(topic).last("a").await.unwrap().0.unwrap().data.starts_with(b"QSE"), "{topic}");
    }
}
