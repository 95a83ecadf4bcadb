//! [`Cluster::diagnose`]: the problems that the nodes have found. Also converts the nodes' forecasts from protobuf.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_proto::v1 as pb;
use quorate_proto::v1::diagnostics_service_client::DiagnosticsServiceClient;
use quorate_types::NodeId;
use quorate_types::forecast::{BacklogForecast, Forecast};

use crate::call::call;
use crate::cluster::Cluster;
use crate::error::ClientError;
use crate::wire::{duration, wire_duration};

/// The result of [`Cluster::diagnose`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Diagnosis {
    /// The faults, the critical ones first. At most 100 of each kind.
    pub findings: Vec<Finding>,
    /// Conditions that need attention but aren't faults, such as dead letters.
    pub notices: Vec<Finding>,
    /// The number of findings and notices that were left out, by kind.
    pub omitted: BTreeMap<String, u32>,
    /// The nodes whose metrics or partitions couldn't be read.
    pub missing_nodes: Vec<NodeId>,
}

/// A problem and its remedy.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Finding {
    /// The symptom that `quorate diagnose` lists it under, such as `backlog`.
    pub symptom: String,
    /// Names the rule, such as `no_subscriber`.
    pub kind: String,
    /// Whether messages are refused, stopped or at risk.
    pub critical: bool,
    /// The affected resource, or the whole cluster.
    pub subject: FindingSubject,
    /// A description of the problem, for people to read.
    pub cause: String,
    /// The recommended action. Commands are between backticks.
    pub remedy: String,
}

/// The part of the cluster that a [`Finding`] concerns.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum FindingSubject {
    /// No single resource.
    Cluster,
    /// A node.
    Node(NodeId),
    /// A topic.
    Topic(String),
    /// A subscription.
    Subscription(String),
    /// A consumer group of Kafka clients.
    Group(String),
}

impl Cluster {
    /// Finds the problems of the cluster, in all resources that the caller may see. A message or transaction counts as
    /// stuck once it has waited for `stuck_after`, which is at most 7 days.
    ///
    /// # Errors
    /// If no node answers.
    pub async fn diagnose(&self, stuck_after: Duration) -> Result<Diagnosis, ClientError> {
        let response = call(self.client().router(), "Diagnose", |channel| {
            let request = pb::DiagnoseRequest { stuck_after: Some(wire_duration(stuck_after)), ..Default::default() };
            let mut client = DiagnosticsServiceClient::new(channel).max_decoding_message_size(crate::ANSWER_BYTES_MAX);
            Box::pin(async move { client.diagnose(request).await })
        });
        let pb::DiagnoseResponse { findings, notices, omitted, missing_node_ids } = response.await.into_result()?;
        let [findings, notices] = [findings, notices].map(|all| all.into_iter().map(finding).collect());
        let missing_nodes = missing_node_ids.into_iter().map(NodeId::new).collect();
        Ok(Diagnosis { findings, notices, omitted, missing_nodes })
    }
}

fn finding(pb::Finding { symptom, kind, critical, cause, remedy, subject }: pb::Finding) -> Finding {
    let subject = match subject {
        None => FindingSubject::Cluster,
        Some(pb::finding::Subject::NodeId(id)) => FindingSubject::Node(NodeId::new(id)),
        Some(pb::finding::Subject::Topic(name)) => FindingSubject::Topic(name),
        Some(pb::finding::Subject::Subscription(name)) => FindingSubject::Subscription(name),
        Some(pb::finding::Subject::Group(name)) => FindingSubject::Group(name),
    };
    Finding { symptom, kind, critical, subject, cause, remedy }
}

pub(crate) fn forecast(pb::Forecast { time, window, warning }: pb::Forecast) -> Forecast {
    Forecast { time: time.map(duration), window: window.map(duration).unwrap_or_default(), warning }
}

pub(crate) fn backlog_forecast(caught_up_in: Option<pb::Forecast>, loses_in: Option<pb::Forecast>) -> BacklogForecast {
    BacklogForecast { caught_up_in: caught_up_in.map(forecast), loses_messages_in: loses_in.map(forecast) }
}
