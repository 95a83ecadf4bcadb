//! Tests the certificates with which nodes authenticate to each other.

use super::*;

#[test]
fn certificates_are_required_once_access_is_enforced_and_every_node_has_one() {
    let mut cluster = Cluster::closed();
    for number in [1, 2] {
        let id = NodeId::new(number);
        let info = node(number);
        cluster.apply(&MetaCommand::Node(NodeCommand::Register { node: id, info })).unwrap();
        cluster.certify(CertificateCommand::Request { node: id, public_key: vec![number as u8] }).unwrap();
    }

    let key = || PrivateKey::new(vec![9]);
    for authority in [vec![1], vec![2]] {
        cluster.certify(CertificateCommand::Bootstrap { authority, key: key() }).unwrap();
    }
    assert_eq!(cluster.certificates().authority, [1], "the first one counts");
    assert_eq!(cluster.0.as_meta().unwrap().cluster_map().authority_keys, [key()]);
    let unknown = CertificateCommand::Request { node: NodeId::new(9), public_key: vec![9] };
    assert!(cluster.certify(unknown).is_err(), "of a node that isn't there");
    cluster.issue(1, 1);
    assert!(!cluster.certificates().required, "node 2 couldn't connect any more");
    cluster.issue(2, 3);
    assert!(!cluster.certificates().has(NodeId::new(2)), "it has asked for another key since");
    cluster.issue(2, 2);
    assert!(cluster.certificates().required);

    // Certificates stay required when a node without one joins.
    let invitation = KeyHash::new([5; 32]);
    let invite = AccessChange::Invite { invitation, time_ms: 100, until_ms: 200 };
    assert!(cluster.change("key:pay.lead", invite.clone()).is_err(), "only administrators invite");
    cluster.change("key:admin", invite).unwrap();
    let enroll = |store_id: u64, time_ms: u64| CertificateCommand::Enroll {
        invitation,
        time_ms,
        node: NodeId::default(),
        info: node(store_id),
        public_key: vec![4],
    };
    let uninvited = MetaCommand::Node(NodeCommand::Join { info: node(7) });
    assert_eq!(cluster.apply(&uninvited), Err(MetaRejected::Access(AccessRejected::InvitationNeeded)));
    let again = MetaCommand::Node(NodeCommand::Register { node: NodeId::new(2), info: node(2) });
    cluster.apply(&again).unwrap();
    let invalid = Err(MetaRejected::Access(AccessRejected::InvitationInvalid));
    assert_eq!(cluster.certify(enroll(7, 200)), invalid, "too late");
    for _ in 0..2 {
        let joined = cluster.certify(enroll(7, 199)).unwrap();
        assert!(matches!(joined, MetaReply::NodeRegistered { node, .. } if node == NodeId::new(3)), "{joined:?}");
    }
    assert_eq!(cluster.certify(enroll(8, 199)), invalid, "another node");
    assert!(cluster.certificates().required && !cluster.certificates().has(NodeId::new(3)));

    cluster.apply(&MetaCommand::Node(NodeCommand::Remove { node: NodeId::new(3) })).unwrap();
    assert!(!cluster.certificates().nodes.contains_key(&NodeId::new(3)), "a removed node has no certificate");
    cluster.change("key:admin", AccessChange::SetMode(AccessMode::Open)).unwrap();
    assert!(!cluster.certificates().required);
}

/// During CA rotation, no node is presented a certificate from a CA that it doesn't trust yet, even if it was down.
#[test]
fn the_certificate_authority_is_rotated_without_disconnecting_nodes() {
    let mut cluster = Cluster::closed();
    let rotate = || AccessChange::AnnounceAuthority { authority: vec![2], key: PrivateKey::new(vec![20]) };
    let admin = "key:admin";
    assert_eq!(cluster.change(admin, rotate()), Err(AccessRejected::NoAuthority), "there is none to replace");
    for number in [1, 2] {
        let id = NodeId::new(number);
        let info = node(number);
        cluster.apply(&MetaCommand::Node(NodeCommand::Register { node: id, info })).unwrap();
        cluster.certify(CertificateCommand::Request { node: id, public_key: vec![number as u8] }).unwrap();
    }
    cluster.certify(CertificateCommand::Bootstrap { authority: vec![1], key: PrivateKey::new(vec![10]) }).unwrap();
    cluster.issue(1, 1);
    cluster.issue(2, 2);
    let keeps = |cluster: &mut Cluster, number: u64, trusted: &[u8]| {
        let node = NodeId::new(number);
        let certificate = cluster.certificates().nodes[&node].certificate.clone();
        cluster.certify(CertificateCommand::Keep { node, certificate, trusted: trusted.to_vec() }).unwrap();
    };
    assert_eq!(cluster.change(admin, AccessChange::ChangeAuthority), Err(AccessRejected::NoAuthority));
    assert!(cluster.change("key:pay.lead", rotate()).is_err(), "only administrators may");
    cluster.change(admin, rotate()).unwrap();
    let again = AccessChange::AnnounceAuthority { authority: vec![3], key: PrivateKey::new(vec![30]) };
    cluster.change(admin, again.clone()).unwrap();
    assert_eq!(cluster.certificates().trusted(), [1, 2], "the first request counts");

    keeps(&mut cluster, 1, &[1, 2]);
    keeps(&mut cluster, 2, &[1]);
    let nodes = vec![NodeId::new(2)];
    assert_eq!(cluster.change(admin, AccessChange::ChangeAuthority), Err(AccessRejected::AuthorityNotKnown { nodes }));
    keeps(&mut cluster, 2, &[1, 2]);
    cluster.change(admin, AccessChange::ChangeAuthority).unwrap();
    cluster.change(admin, AccessChange::ChangeAuthority).unwrap();
    assert_eq!(cluster.0.as_meta().unwrap().cluster_map().authority_keys, [PrivateKey::new(vec![20])]);
    assert!(cluster.certificates().required, "strangers stay out");
    cluster.issue(1, 1);
    assert_eq!(cluster.certificates().trusted(), [2, 1], "node 2 still shows its former certificate");
    assert!(matches!(cluster.change(admin, again.clone()), Err(AccessRejected::AuthorityNotKnown { .. })));
    cluster.issue(2, 2);
    assert_eq!(cluster.certificates().trusted(), [2]);
    cluster.change(admin, again).unwrap();
}
