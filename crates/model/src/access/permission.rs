//! Permissions, and the roles that bundle them.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// Declares an enum whose variants each have a name for users and a description of one line.
macro_rules! words {
    ($(#[$doc:meta])* $type:ident, $kind:literal: $($name:ident $text:literal $about:literal)*) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        pub enum $type {
            $(#[doc = $about] $name,)*
        }

        impl $type {
            /// All variants, in the order of the documentation.
            pub const ALL: &[$type] = &[$($type::$name),*];

            /// The name on the wire and on the command line.
            pub const fn as_str(self) -> &'static str {
                match self { $($type::$name => $text,)* }
            }

            /// A one-line description.
            pub const fn summary(self) -> &'static str {
                match self { $($type::$name => $about,)* }
            }
        }

        impl fmt::Display for $type {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(self.as_str())
            }
        }

        impl FromStr for $type {
            type Err = String;

            fn from_str(text: &str) -> Result<Self, String> {
                let known = || $type::ALL.iter().map(|one| one.as_str()).collect::<Vec<_>>().join(", ");
                let found = $type::ALL.iter().copied().find(|one| one.as_str() == text);
                found.ok_or_else(|| format!("{text:?} is no {}; expected one of {}", $kind, known()))
            }
        }
    };
}

words! {
    /// Something that a caller can be allowed to do. Variants are added at the end.
    Permission, "permission":
    TopicsGet "topics.get" "See a topic, its settings and its partitions."
    TopicsCreate "topics.create" "Create topics."
    TopicsUpdate "topics.update" "Change the settings of a topic."
    TopicsDelete "topics.delete" "Delete a topic."
    TopicsPublish "topics.publish" "Publish messages."
    TopicsRead "topics.read" "Read messages."
    TopicsErase "topics.erase" "Delete messages, or have retention delete them."
    SubscriptionsGet "subscriptions.get" "See a subscription, its settings and its backlog."
    SubscriptionsCreate "subscriptions.create" "Create subscriptions."
    SubscriptionsUpdate "subscriptions.update" "Change the settings of a subscription."
    SubscriptionsDelete "subscriptions.delete" "Delete a subscription."
    SubscriptionsSeek "subscriptions.seek" "Move a subscription to another position."
    SubscriptionsConsume "subscriptions.consume" "Take messages of a subscription and acknowledge them."
    ClusterGet "cluster.get" "See the status of nodes and replicas."
    ClusterOperate "cluster.operate" "Move replicas and leaders, drain and remove nodes."
    AccessGet "access.get" "See the mode, keys and grants."
    AccessGrant "access.grant" "Within the pattern: make keys, and grant others what one may do oneself."
    AccessChange "access.change" "Change the mode, all keys and all grants."
    AuditRead "audit.read" "Read the audit log."
    ClusterImport "cluster.import" "Restore backups, write mirrors and promote them."
    BusesJoin "buses.join" "Create the subscriptions and schedules of a bus, set its retries, and redrive."
}

words! {
    /// A bundle of permissions. A new variant is added at the end, and needs a new tag for commands that contain it.
    Role, "role":
    Publisher "publisher" "Publish to topics."
    Reader "reader" "Read topics."
    Subscriber "subscriber" "Take messages of subscriptions."
    Owner "owner" "Do everything with topics and subscriptions, and pass that on to others."
    Operator "operator" "Move replicas and leaders, drain and remove nodes."
    Admin "admin" "Do everything."
    Auditor "auditor" "Read the audit log, and see the mode, keys and grants."
    Viewer "viewer" "See topics, subscriptions, backlogs, metrics and findings, but no messages."
    Member "member" "Use a bus: send and handle its events, tasks, requests and sagas."
}

impl Permission {
    /// Whether the permission is cluster-wide. Only a grant on `*` gives such a permission.
    pub const fn is_about_cluster(self) -> bool {
        matches!(
            self,
            Permission::ClusterGet
                | Permission::ClusterOperate
                | Permission::AccessGet
                | Permission::AccessChange
                | Permission::AuditRead
                | Permission::ClusterImport
        )
    }
}

impl Role {
    /// The least privileged roles that include a permission.
    pub fn with(permission: Permission) -> Vec<Role> {
        let (small, large): (Vec<Role>, Vec<Role>) = Role::ALL
            .iter()
            .filter(|role| role.permits(permission))
            .partition(|role| matches!(role, Role::Publisher | Role::Reader | Role::Subscriber));
        let count = |role: &Role| Permission::ALL.iter().filter(|permission| role.permits(**permission)).count();
        if small.is_empty() { large.into_iter().min_by_key(count).into_iter().collect() } else { small }
    }

    /// Whether the role includes a permission. Replicas use this table to authorize access changes, so changing it
    /// needs a new feature level.
    pub const fn permits(self, permission: Permission) -> bool {
        use Permission as P;
        match self {
            Role::Publisher => matches!(permission, P::TopicsGet | P::TopicsPublish),
            Role::Reader => matches!(permission, P::TopicsGet | P::TopicsRead),
            Role::Subscriber => matches!(permission, P::SubscriptionsGet | P::SubscriptionsConsume),
            Role::Owner => !permission.is_about_cluster(),
            Role::Operator => {
                matches!(permission, P::ClusterGet | P::ClusterOperate | P::TopicsGet | P::SubscriptionsGet)
            }
            Role::Admin => true,
            Role::Auditor => matches!(permission, P::AuditRead | P::AccessGet),
            Role::Viewer => matches!(permission, P::ClusterGet | P::TopicsGet | P::SubscriptionsGet),
            Role::Member => {
                matches!(permission, P::BusesJoin | P::TopicsGet | P::TopicsPublish | P::TopicsRead)
                    || Role::Subscriber.permits(permission)
            }
        }
    }
}
