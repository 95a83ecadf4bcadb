//! Kafka clients that a node refuses. Most of them only see a closed connection, and retry in silence.

use super::{Facts, Finding, Rule, Subject};

/// The reason for which a node refuses a Kafka client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ClientRefusal {
    /// The request's version is below the offered ones.
    TooOld,
    /// The node doesn't offer the API, or the request's version is above the offered ones.
    NotOffered,
    /// The cluster is closed, and the client has neither used SASL nor shown a certificate.
    NoCredential,
}

/// The refusals of one client for one reason.
#[derive(Clone, Debug)]
pub struct RefusedClientFacts {
    /// The client's address; empty if it is unknown.
    pub address: String,
    /// The name that the client gives itself. The node has shortened and escaped it.
    pub client_id: String,
    /// A refused request, such as `Fetch version 3`.
    pub request: String,
    /// The reason.
    pub refusal: ClientRefusal,
    /// The number of refused requests.
    pub count: u64,
}

impl ClientRefusal {
    const ALL: [Self; 3] = [Self::TooOld, Self::NotOffered, Self::NoCredential];

    /// The name in the reports that nodes send each other.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::TooOld => "too_old",
            Self::NotOffered => "not_offered",
            Self::NoCredential => "no_credential",
        }
    }

    /// Parses the result of [`ClientRefusal::name`]. `None` for a reason that only a newer node knows.
    #[must_use]
    pub fn parse(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|refusal| refusal.name() == name)
    }

    /// The explanation in the log and in the finding.
    #[must_use]
    pub fn cause(self) -> &'static str {
        match self {
            Self::TooOld => "that version is too old",
            Self::NotOffered => "the node doesn't offer that API or version",
            Self::NoCredential => "the cluster is closed, and the client hasn't used SASL or a certificate",
        }
    }

    fn remedy(self) -> &'static str {
        match self {
            Self::TooOld => "upgrade that client, or set its broker version to 2.1 or later",
            Self::NotOffered => "lower the broker version that the client is set to, or avoid that feature",
            Self::NoCredential => "set that client's security.protocol to SASL_SSL, and give it a key or a password",
        }
    }
}

pub(super) fn refused(facts: &Facts) -> Vec<Finding> {
    facts.refused_clients.iter().map(finding).collect()
}

fn finding(RefusedClientFacts { address, client_id, request, refusal, count }: &RefusedClientFacts) -> Finding {
    let address = if address.is_empty() { "an unknown address" } else { address };
    let times = if *count == 1 { "once".to_owned() } else { format!("{count} times") };
    let why = refusal.cause();
    let cause = format!("Kafka client \"{client_id}\" at {address} was refused {times} for {request}: {why}");
    Subject::Cluster.found(Rule::KafkaClientRefused, cause, refusal.remedy())
}
