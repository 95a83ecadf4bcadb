//! Tests changes to API keys, grants, quotas and the access mode, and the permissions that they need.

use std::collections::BTreeMap;

use quorate_model::access::{
    Access, AccessMode, ApiKey, Caller, Certificates, Grant, KeyHash, NodeCertificate, NodeCredentials, Pattern,
    Permission, PrivateKey, Quota, Resource, Role,
};
use quorate_model::{
    AccessChange, AccessCommand, AccessRejected, AuditNote, AuditedCommand, CertificateCommand, ClusterMap, Command,
    Machine, MachineKind, MetaCommand, MetaRejected, MetaReply, NewTopic, NodeCommand, NodeId, NodeInfo,
    ReplicaCommand, Reply, Retention,
};

mod certificates;
mod formats;
mod owners;
mod passwords;
mod shares;

struct Cluster(Machine);

impl Cluster {
    fn new() -> Self {
        Self(Machine::new(MachineKind::Meta))
    }

    fn change(&mut self, by: &str, change: AccessChange) -> Result<(), AccessRejected> {
        let by = by.split_whitespace().map(caller).collect();
        let command = MetaCommand::Access(AccessCommand { by, change });
        match self.0.apply(0, &command.encode()).reply {
            Reply::Meta(Ok(_)) => Ok(()),
            Reply::Meta(Err(MetaRejected::Access(rejected))) => Err(rejected),
            other => panic!("{other:?}"),
        }
    }

    /// Adds a secret, derived from `number`, to the API key `name` on behalf of the caller `by`.
    fn key(&mut self, by: &str, name: &str, number: u8) -> Result<(), AccessRejected> {
        let key = ApiKey { hash: KeyHash::new([number; 32]), created_ms: 9, request_id: format!("r{number}") };
        self.change(by, AccessChange::AddKey { name: name.parse().unwrap(), key })
    }

    fn grant(&mut self, by: &str, to: &str, role: Role, pattern: &str) -> Result<(), AccessRejected> {
        let grant = Grant { role, pattern: Pattern::parse(pattern).unwrap() };
        self.change(by, AccessChange::Grant { caller: caller(to), grant })
    }

    fn access(&self) -> Access {
        self.0.as_meta().unwrap().cluster_map().access.as_ref().clone()
    }

    fn apply(&mut self, command: &MetaCommand) -> Result<MetaReply, MetaRejected> {
        match self.0.apply(0, &command.encode()).reply {
            Reply::Meta(outcome) => outcome,
            other => panic!("{other:?}"),
        }
    }

    fn certify(&mut self, command: CertificateCommand) -> Result<MetaReply, MetaRejected> {
        self.apply(&MetaCommand::Certificates(command))
    }

    fn certificates(&self) -> Certificates {
        self.access().certificates
    }

    /// Issues a CA-signed certificate for a node's public key, and records that the node has persisted it.
    fn issue(&mut self, node: u64, key: u8) {
        let node = NodeId::new(node);
        let public_key = vec![key];
        let certificate = vec![key, key];
        let signed = NodeCertificate {
            public_key,
            certificate: certificate.clone(),
            hosts: vec!["broker".to_owned()],
            is_persisted: false,
        };
        let trusted = self.certificates().trusted();
        let authority = self.certificates().authority;
        self.certify(CertificateCommand::Issue { node, signed, authority }).unwrap();
        self.certify(CertificateCommand::Keep { node, certificate, trusted }).unwrap();
    }

    /// A cluster that enforces access control, with an administrator and an owner of `pay.*`.
    fn closed() -> Self {
        let mut cluster = Self::new();
        for (number, name, role, pattern) in [(1, "admin", Role::Admin, "*"), (2, "pay.lead", Role::Owner, "pay.*")] {
            cluster.key("", name, number).unwrap();
            cluster.grant("", &format!("key:{name}"), role, pattern).unwrap();
        }
        cluster.change("key:admin", AccessChange::SetMode(AccessMode::Closed)).unwrap();
        cluster
    }
}

fn caller(text: &str) -> Caller {
    text.parse().unwrap()
}

#[test]
fn an_access_change_that_locks_out_all_administrators_is_rejected() {
    let mut cluster = Cluster::new();
    let close = || AccessChange::SetMode(AccessMode::Closed);
    assert_eq!(cluster.change("", close()), Err(AccessRejected::NoAdministrator));
    cluster.key("", "admin", 1).unwrap();
    cluster.grant("", "key:admin", Role::Admin, "pay.*").unwrap();
    assert_eq!(cluster.change("key:admin", close()), Err(AccessRejected::NoAdministrator), "not of everything");
    cluster.grant("", "key:admin", Role::Admin, "*").unwrap();
    cluster.change("key:admin", close()).unwrap();

    let before = cluster.access();
    let name = "admin".parse().unwrap();
    let revoke_key = AccessChange::RevokeKey { name, fingerprint: String::new() };
    let revoke = AccessChange::Revoke { caller: caller("key:admin"), role: None, pattern: None };
    for change in [revoke_key, revoke] {
        assert_eq!(cluster.change("key:admin", change), Err(AccessRejected::LastAdministrator));
    }
    assert_eq!(cluster.access(), before, "a refused change leaves nothing behind");
    cluster.change("key:admin", AccessChange::SetMode(AccessMode::Open)).unwrap();
    assert_eq!(cluster.access().mode, AccessMode::Open);
}

#[test]
fn an_owner_can_grant_only_permissions_that_it_has() {
    let mut cluster = Cluster::closed();
    let owner = "key:pay.lead";
    cluster.key(owner, "pay.clerk", 3).unwrap();
    cluster.grant(owner, "key:pay.clerk", Role::Publisher, "pay.in").unwrap();
    cluster.grant(owner, "key:orders", Role::Reader, "pay.*").unwrap();

    let denied = |outcome: Result<(), AccessRejected>| {
        assert!(matches!(outcome, Err(AccessRejected::NotAllowed { .. })), "{outcome:?}");
    };
    denied(cluster.grant(owner, "key:pay.clerk", Role::Publisher, "*"));
    denied(cluster.grant(owner, "key:pay.clerk", Role::Publisher, "orders"));
    denied(cluster.grant(owner, "key:pay.clerk", Role::Operator, "pay.*"));
    denied(cluster.grant(owner, "key:pay.lead", Role::Admin, "pay.*"));
    denied(cluster.grant("key:pay.clerk", "key:pay.clerk", Role::Reader, "pay.in"));
    denied(cluster.grant("", "key:orders", Role::Reader, "pay.in"));
    denied(cluster.change(owner, AccessChange::SetMode(AccessMode::Open)));
    denied(cluster.key(owner, "orders", 4));
    let revoke = |caller: Caller| AccessChange::Revoke { caller, role: None, pattern: None };
    cluster.change(owner, revoke(caller("key:pay.clerk"))).unwrap();
    let admin = caller("key:admin");
    assert_eq!(cluster.change(owner, revoke(admin.clone())), Err(AccessRejected::GrantNotFound { caller: admin }));

    // An owner can't add a secret to a key with more permissions than its own, because it would gain them.
    cluster.key("key:admin", "pay.robot", 5).unwrap();
    cluster.grant("key:admin", "key:pay.robot", Role::Reader, "orders").unwrap();
    denied(cluster.key(owner, "pay.robot", 6));
}

#[test]
fn an_owner_can_grant_viewer_on_its_names_but_not_on_the_cluster() {
    let mut cluster = Cluster::closed();
    cluster.grant("key:pay.lead", "key:pay.screen", Role::Viewer, "pay.*").unwrap();
    assert!(cluster.access().allows(&caller("key:pay.screen"), Permission::ClusterGet, "").is_none());

    // On `*`, the role includes `cluster.get`, which no owner has.
    cluster.grant("key:admin", "key:pay.lead", Role::Owner, "*").unwrap();
    let outcome = cluster.grant("key:pay.lead", "key:pay.screen", Role::Viewer, "*");
    assert!(matches!(outcome, Err(AccessRejected::NotAllowed { .. })), "{outcome:?}");
}

#[test]
fn an_administrator_whose_key_is_revoked_cannot_change_access() {
    let mut cluster = Cluster::closed();
    cluster.key("key:admin", "other", 3).unwrap();
    cluster.grant("key:admin", "key:other", Role::Admin, "*").unwrap();
    let revoke = |name: &str| AccessChange::RevokeKey { name: name.parse().unwrap(), fingerprint: String::new() };
    cluster.change("key:admin", revoke("other")).unwrap();
    // Requests with the revoked key, accepted by a node that hasn't seen the revocation yet.
    assert!(matches!(cluster.change("key:other", revoke("admin")), Err(AccessRejected::NotAllowed { .. })));
    assert!(matches!(cluster.key("key:other", "other", 4), Err(AccessRejected::NotAllowed { .. })));
}

#[test]
fn a_key_has_two_valid_secrets_during_rotation() {
    let mut cluster = Cluster::new();
    cluster.key("", "billing", 1).unwrap();
    cluster.key("", "billing", 2).unwrap();
    let name = || "billing".parse().unwrap();
    assert_eq!(cluster.key("", "billing", 3), Err(AccessRejected::TooManySecrets { name: name() }));
    // A retry of a request whose response, which contained the secret, was lost.
    cluster.key("", "billing", 2).unwrap();
    let hashes = |cluster: &Cluster| {
        let keys = cluster.access().keys;
        keys.values().flatten().map(|key| key.hash).collect::<Vec<_>>()
    };
    assert_eq!(hashes(&cluster), [KeyHash::new([1; 32]), KeyHash::new([2; 32])]);
    let map = cluster.0.as_meta().unwrap().cluster_map();
    assert_eq!(map.caller(&KeyHash::new([2; 32])), Some(caller("key:billing")));

    let revoke = |fingerprint: &str| AccessChange::RevokeKey { name: name(), fingerprint: fingerprint.to_owned() };
    cluster.change("", revoke("01010101")).unwrap();
    assert_eq!(hashes(&cluster), [KeyHash::new([2; 32])]);
    assert_eq!(cluster.change("", revoke("01010101")), Err(AccessRejected::KeyNotFound { name: name() }));
    cluster.change("", revoke("")).unwrap();
    assert!(cluster.access().keys.is_empty());
}

fn node(store_id: u64) -> NodeInfo {
    let address = || "broker:1".to_owned();
    NodeInfo { client_address: address(), peer_address: address(), store_id, zone: String::new(), level: 2 }
}

#[test]
fn a_caller_has_the_permissions_of_its_groups() {
    let mut cluster = Cluster::closed();
    let grant = |cluster: &mut Cluster, by: &str| cluster.grant(by, "key:new", Role::Reader, "orders");
    assert!(grant(&mut cluster, "jwt:alice group:ops").is_err());
    cluster.grant("key:admin", "group:ops", Role::Admin, "*").unwrap();
    grant(&mut cluster, "jwt:alice group:ops").unwrap();
    assert!(grant(&mut cluster, "jwt:bob").is_err());
    let revoke = AccessChange::Revoke { caller: caller("key:admin"), role: None, pattern: None };
    let last = cluster.change("jwt:alice group:ops", revoke);
    assert_eq!(last, Err(AccessRejected::LastAdministrator), "the identity provider may fail");
}

#[test]
fn private_keys_are_left_out_of_debug_output() {
    let credentials = NodeCredentials { key: PrivateKey::new(vec![201, 202]), ..NodeCredentials::default() };
    assert!(!format!("{credentials:?}").contains("201"));
    assert_eq!(NodeCredentials::decode(&credentials.encode()), Ok(credentials));
}

#[test]
fn a_quota_is_deleted_when_its_last_limit_is_removed() {
    let mut cluster = Cluster::new();
    let set =
        |scope: &str, limits: Vec<(Resource, u64)>| AccessChange::SetQuota { scope: scope.parse().unwrap(), limits };
    cluster.change("", set("key:a", vec![(Resource::In, 10), (Resource::Requests, 5)])).unwrap();
    cluster.change("", set("key:a", vec![(Resource::In, 20)])).unwrap();
    cluster.change("", set("pay.*", vec![(Resource::Storage, 9)])).unwrap();
    cluster.change("", set("*", vec![(Resource::In, 100)])).unwrap();
    let access = cluster.access();
    let on = |callers: &[Caller], name: &str| {
        let quotas = access.quotas_on(callers, [name]);
        quotas.into_iter().map(|(scope, quota)| format!("{scope}: {quota}")).collect::<Vec<String>>()
    };
    assert_eq!(on(&[caller("key:a")], "pay.eu"), ["key:a: in 20, requests 5", "*: in 100", "pay.*: storage 9"]);
    assert_eq!(on(&[caller("key:b")], "pay"), ["*: in 100"]);

    cluster.change("", set("key:a", vec![(Resource::In, 0), (Resource::Requests, 0)])).unwrap();
    assert!(!cluster.access().quotas.contains_key(&"key:a".parse().unwrap()));
    assert_eq!(cluster.access().quotas.values().filter(|quota| **quota == Quota::default()).count(), 0);
}

#[test]
fn only_administrators_set_quotas() {
    let mut cluster = Cluster::closed();
    let change = AccessChange::SetQuota { scope: "key:a".parse().unwrap(), limits: vec![(Resource::In, 10)] };
    assert!(matches!(cluster.change("key:pay.lead", change.clone()), Err(AccessRejected::NotAllowed { .. })));
    cluster.change("key:admin", change).unwrap();
}
