//! Golden bytes of access control data in Raft logs, checkpoints and node stores.

use super::*;

pub(super) fn hex(bytes: &[u8]) -> String {
    let lines: Vec<String> =
        bytes.chunks(32).map(|line| line.iter().map(|byte| format!("{byte:02x}")).collect()).collect();
    lines.join("\n")
}

/// Golden bytes in logs and checkpoints. If this test fails, stored data can no longer be read.
#[test]
fn key_and_grant_encodings_are_stable() {
    let name = || "pay.clerk".parse().unwrap();
    let key = ApiKey { hash: KeyHash::new([7; 32]), created_ms: 300, request_id: "r".to_owned() };
    let grant = Grant { role: Role::Owner, pattern: Pattern::parse("pay.*").unwrap() };
    let by = vec![Caller::Key(name())];
    let changes = [
        AccessChange::SetMode(AccessMode::Observed),
        AccessChange::AddKey { name: name(), key },
        AccessChange::RevokeKey { name: name(), fingerprint: "0a".to_owned() },
        AccessChange::Grant { caller: Caller::Key(name()), grant: grant.clone() },
        AccessChange::Revoke { caller: Caller::Key(name()), role: Some(Role::Admin), pattern: Some(grant.pattern) },
    ];
    let mut machine = Machine::new(MachineKind::Meta);

    let encoded = changes.map(|change| {
        let command = MetaCommand::Access(AccessCommand { by: by.clone(), change });
        let bytes = command.encode();
        assert_eq!(Command::decode(&bytes), Ok(Command::Meta(command)));
        machine.apply(0, &bytes);
        hex(&bytes)
    });
    insta::assert_snapshot!(encoded.join("\n"), @r"
        84090100097061792e636c65726b0001
        84090100097061792e636c65726b01097061792e636c65726b07070707070707
        07070707070707070707070707070707070707070707070707fb2c010172
        84090100097061792e636c65726b02097061792e636c65726b023061
        84090100097061792e636c65726b0300097061792e636c65726b03057061792e
        2a
        84090100097061792e636c65726b0400097061792e636c65726b010501057061
        792e2a
        ");
    let checkpoint = machine.checkpoint();
    assert_eq!(Machine::restore(MachineKind::Meta, &checkpoint).as_ref(), Ok(&machine));
    insta::assert_snapshot!(hex(&checkpoint), @r"
        0c03000000000000000000000000000000010101fc0000010000010109706179
        2e636c65726b0107070707070707070707070707070707070707070707070707
        07070707070707fb2c0101720100097061792e636c65726b0103057061792e2a
        00000000000000000000000000000000000000000000
        ");

    let map = machine.as_meta().unwrap().cluster_map();
    assert_eq!(ClusterMap::decode(&map.encode()).as_ref(), Ok(&map));
}

/// Golden bytes in logs. A node of feature level 6 can't decode the roles, so no tag of its levels may carry them.
#[test]
fn the_roles_viewer_and_member_have_a_stable_encoding_of_feature_level_7() {
    let caller = || Caller::Key("v".parse().unwrap());
    let grant = Grant { role: Role::Viewer, pattern: Pattern::parse("pay.*").unwrap() };
    let changes = [
        AccessChange::Grant { caller: caller(), grant },
        AccessChange::Revoke { caller: caller(), role: Some(Role::Viewer), pattern: None },
        AccessChange::Grant { caller: caller(), grant: Grant { role: Role::Member, pattern: Pattern::everything() } },
        AccessChange::Revoke { caller: caller(), role: Some(Role::Member), pattern: None },
    ];

    let encoded = changes.map(|change| {
        let command = MetaCommand::Access(AccessCommand { by: Vec::new(), change });
        let bytes = command.encode();
        assert_eq!(quorate_model::level::command_level(&bytes), 7);
        assert_eq!(Command::decode(&bytes), Ok(Command::Meta(command)));
        let of_level_2 = [&[0x84], &bytes[1..]].concat();
        assert!(MetaCommand::decode(&of_level_2.into()).is_err());
        hex(&bytes)
    });
    insta::assert_snapshot!(encoded.join("\n"), @r"
        b409000300017607057061792e2a
        b4090004000176010700
        b409000300017608012a
        b4090004000176010800
        ");
}

/// Golden bytes in logs and checkpoints. If this test fails, stored data can no longer be read.
#[test]
fn audit_log_encodings_are_stable() {
    let observe = AccessCommand { by: Vec::new(), change: AccessChange::SetMode(AccessMode::Observed) };
    let observe = MetaCommand::Access(observe);
    let asked = MetaCommand::AuditedCommand(AuditedCommand::new("key:a".to_owned(), "::1".to_owned(), 300, &observe));
    let mut machine = Machine::new(MachineKind::Meta);
    machine.apply(0, &asked.encode());
    let checkpoint = machine.checkpoint();
    assert_eq!(Machine::restore(MachineKind::Meta, &checkpoint).as_ref(), Ok(&machine));
    let published = MetaCommand::AuditPublished { next: 1 };
    let note = AuditNote { action: "topics.purge".to_owned(), name: "t".to_owned(), ..AuditNote::default() };
    let note = MetaCommand::Note(note);
    for command in [&asked, &published, &note] {
        assert_eq!(MetaCommand::decode(&command.encode()).as_ref(), Ok(command));
    }
    assert_eq!(hex(&note.encode()), "840e0c746f706963732e707572676501740000");
    insta::assert_snapshot!([asked.encode(), published.encode(), checkpoint].map(|bytes| hex(&bytes)).join("\n"), @r"
        850b84056b65793a61033a3a31fb2c01058409000001
        840c01
        0c01000000000000000000000000000000010101fc0000010000010000000000
        00000000000001fb2c01056b65793a61033a3a310b6163636573732e6d6f6465
        086f627365727665640000000000000000000000000000
        ");
}

/// Golden bytes in logs and node stores. If this test fails, stored data can no longer be read.
#[test]
fn certificate_encodings_are_stable() {
    let id = NodeId::new(3);
    let signed =
        NodeCertificate { public_key: vec![4], certificate: vec![5], hosts: vec!["a".to_owned()], is_persisted: false };
    let invitation = KeyHash::new([7; 32]);
    let commands = [
        CertificateCommand::Bootstrap { authority: vec![1], key: PrivateKey::new(vec![2]) },
        CertificateCommand::Request { node: id, public_key: vec![4] },
        CertificateCommand::Issue { node: id, signed, authority: vec![1] },
        CertificateCommand::Keep { node: id, certificate: vec![5], trusted: vec![1] },
        CertificateCommand::Enroll { invitation, time_ms: 300, node: id, info: node(9), public_key: vec![4] },
    ];

    let invite = AccessChange::Invite { invitation, time_ms: 300, until_ms: 400 };
    let invite = MetaCommand::Access(AccessCommand { by: Vec::new(), change: invite });
    let scopes = ["key:a", "a.*"].map(|scope| scope.parse().unwrap());
    let quotas = scopes.map(|scope| AccessChange::SetQuota { scope, limits: vec![(Resource::In, 300)] });
    let quotas = quotas.map(|change| MetaCommand::Access(AccessCommand { by: Vec::new(), change }));
    let next = AccessChange::AnnounceAuthority { authority: vec![1], key: PrivateKey::new(vec![2]) };
    let rotation = [next, AccessChange::ChangeAuthority];
    let rotation = rotation.map(|change| MetaCommand::Access(AccessCommand { by: Vec::new(), change }));
    let commands = commands.map(MetaCommand::Certificates).into_iter().chain([invite]).chain(quotas).chain(rotation);

    let mut encoded: Vec<String> = commands
        .map(|command| {
            let bytes = command.encode();
            assert_eq!(Command::decode(&bytes), Ok(Command::Meta(command)));
            hex(&bytes).replace('\n', "")
        })
        .collect();
    let key = PrivateKey::new(vec![2]);
    let credentials = NodeCredentials { key, public_key: vec![4], certificate: vec![5], authority: vec![1] };
    encoded.push(hex(&credentials.encode()));

    let golden = [
        "840a0001010102",
        "840a01030104",
        "840a020301040105010161000101",
        "840a030301050101",
        "840a040707070707070707070707070707070707070707070707070707070707070707fb2c01030862726f6b65723a310862726f6b65723a310900020104",
        "840900050707070707070707070707070707070707070707070707070707070707070707fb2c01fb9001",
        "84090006000001610100fb2c01",
        "840900060103612e2a0100fb2c01",
        "8409000701010102",
        "84090008",
        "010102010401050101",
    ];
    assert_eq!(encoded, golden);
}

/// Four nodes, a topic with a move in progress, an invitation, a quota, a CA and a node's certificate.
fn cluster_with_every_access_setting() -> Cluster {
    let mut cluster = Cluster::new();
    for number in 1..=4 {
        cluster
            .apply(&MetaCommand::Node(NodeCommand::Register { node: NodeId::new(number), info: node(number) }))
            .unwrap();
    }

    let topic = NewTopic {
        time_ms: 1,
        request_id: "r".to_owned(),
        name: "t".parse().unwrap(),
        partitions: 1,
        replication_factor: Some(3),
        retention: Retention::default(),
        max_message_bytes: 1_000,
        labels: BTreeMap::new(),
    };
    let created = cluster.apply(&MetaCommand::CreateTopic(topic)).unwrap();
    let MetaReply::TopicCreated { topic, .. } = created else { panic!("{created:?}") };

    let partition = &topic.partitions[0];
    let held: Vec<NodeId> = partition.replicas.iter().map(|replica| replica.node).collect();
    let free = (1..=4).map(NodeId::new).find(|node| !held.contains(node));
    let change = ReplicaCommand::Move { group: partition.group, join: free, leave: Some(held[0]) };
    cluster.apply(&MetaCommand::Replicas(change)).unwrap();
    let invitation = KeyHash::new([7; 32]);
    cluster.change("", AccessChange::Invite { invitation, time_ms: 1, until_ms: 2 }).unwrap();
    let limits = vec![(Resource::In, 3), (Resource::Storage, 4)];
    cluster.change("", AccessChange::SetQuota { scope: "t".parse().unwrap(), limits }).unwrap();

    cluster.certify(CertificateCommand::Bootstrap { authority: vec![1], key: PrivateKey::new(vec![2]) }).unwrap();
    cluster.certify(CertificateCommand::Request { node: NodeId::new(1), public_key: vec![4] }).unwrap();
    cluster.issue(1, 4);
    cluster
}

/// Golden bytes of a checkpoint and a cluster map with one value of each kind. If this test fails, stored data can no
/// longer be read.
#[test]
fn the_encoding_of_a_cluster_with_every_access_setting_is_stable() {
    let cluster = cluster_with_every_access_setting();
    let checkpoint = cluster.0.checkpoint();
    assert_eq!(Machine::restore(MachineKind::Meta, &checkpoint).as_ref(), Ok(&cluster.0));
    insta::assert_snapshot!(hex(&checkpoint), @r"
        0c0c04010862726f6b65723a310862726f6b65723a31010002020862726f6b65
        723a310862726f6b65723a31020002030862726f6b65723a310862726f6b6572
        3a31030002040862726f6b65723a310862726f6b65723a310400020000020000
        0000010174010174010103fc0000010003fc0100010002fc02000100010101fc
        030001000401fc000001000300000301fc00840c240000fbe803000501000100
        0174017201010001740172000000010202fc0400010000000000010101010104
        020404010662726f6b6572010001070707070707070707070707070707070707
        0707070707070707070707070707020000000101017402000304040101020000
        000000000000000000000000
        ");
    let map = cluster.0.as_meta().unwrap().cluster_map().encode();
    insta::assert_snapshot!(hex(&map), @r"
        0c0c0204010862726f6b65723a310862726f6b65723a31010002020862726f6b
        65723a310862726f6b65723a31020002030862726f6b65723a310862726f6b65
        723a31030002040862726f6b65723a310862726f6b65723a3104000200000000
        00010174010174010103fc0000010003fc0100010002fc02000100010101fc03
        0001000401fc000001000300000301fc00840c240000fbe803000501000001fc
        0400010000000000010101010104020404010662726f6b657201000107070707
        0707070707070707070707070707070707070707070707070707070702000000
        010101740200030404000000000000000000000000
        ");
}

/// Replicas authorize access changes with the table of roles and permissions, so changing it needs a new feature level.
#[test]
fn the_permissions_of_each_role_are_stable() {
    // `cluster.import` doesn't affect the authorization of access changes, because exactly the roles with
    // `access.change` have it.
    assert!(
        Role::ALL.iter().all(|role| role.permits(Permission::ClusterImport) == role.permits(Permission::AccessChange))
    );
    // Nor does `buses.join` affect changes that name no member, because every role that may grant has it.
    assert!(Role::ALL.iter().all(|role| role.permits(Permission::BusesJoin) || !role.permits(Permission::AccessGrant)));
    let table = Role::ALL.iter().map(|role| {
        let permitted = Permission::ALL.iter().filter(|permission| role.permits(**permission));
        format!("{role}: {}", permitted.map(ToString::to_string).collect::<Vec<_>>().join(" "))
    });
    insta::assert_snapshot!(table.collect::<Vec<_>>().join("\n"), @r"
        publisher: topics.get topics.publish
        reader: topics.get topics.read
        subscriber: subscriptions.get subscriptions.consume
        owner: topics.get topics.create topics.update topics.delete topics.publish topics.read topics.erase subscriptions.get subscriptions.create subscriptions.update subscriptions.delete subscriptions.seek subscriptions.consume access.grant buses.join
        operator: topics.get subscriptions.get cluster.get cluster.operate
        admin: topics.get topics.create topics.update topics.delete topics.publish topics.read topics.erase subscriptions.get subscriptions.create subscriptions.update subscriptions.delete subscriptions.seek subscriptions.consume cluster.get cluster.operate access.get access.grant access.change audit.read cluster.import buses.join
        auditor: access.get audit.read
        viewer: topics.get subscriptions.get cluster.get
        member: topics.get topics.publish topics.read subscriptions.get subscriptions.consume buses.join
        ");
}
