//! Callers that keep being refused by a *closed* cluster, which is one that enforces access control. They lack a
//! permission, or have used up the part of a limit that one caller may have. Their clients may show only closed
//! connections.

use super::{Facts, Finding, Rule, Subject};

/// A caller's repeated requests without permission.
#[derive(Clone, Debug, Default)]
pub struct RefusalFacts {
    /// The caller's name, such as `key:billing`; empty: the requests had no credentials.
    pub caller: String,
    /// The address of the last request.
    pub address: String,
    /// The missing permission. Empty: the requests needed no permission, but only valid credentials.
    pub permission: String,
    /// The resource that the permission is missing for.
    pub name: String,
    /// The number of refused requests.
    pub count: u64,
}

pub(super) fn repeated(facts: &Facts) -> Vec<Finding> {
    facts.refused_callers.iter().map(finding).collect()
}

pub(super) fn reached_shares(facts: &Facts) -> Vec<Finding> {
    let finding = |(caller, limit): &(String, String)| {
        let cause = format!("{} has reached its share of {limit}; the rest is kept for others", caller.escape_debug());
        let remedy =
            "have that caller release what it doesn't need; if the limit is a setting, raising it raises the share";
        Subject::Cluster.found(Rule::ShareReached, cause, remedy)
    };
    facts.reached_shares.iter().map(finding).collect()
}

fn finding(RefusalFacts { caller, address, permission, name, count }: &RefusalFacts) -> Finding {
    let caller = if caller.is_empty() { "a caller without credentials" } else { caller };
    let lack = match (permission.as_str(), name.as_str()) {
        ("", _) => String::new(),
        (permission, "") => format!(": it lacks {permission}"),
        (permission, name) => format!(": it lacks {permission} on {}", name.escape_debug()),
    };
    Subject::Cluster.found(
        Rule::CallerRefused,
        format!("{count} requests of {} at {address} were refused{lack}", caller.escape_debug()),
        "give that client the credentials, role or TLS that it lacks, or stop it; `quorate access report` lists all \
         refusals",
    )
}
