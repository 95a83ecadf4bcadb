//! [`Closing`]: why a connection ends.

use quorate_broker::ApiError;
use quorate_kafka_wire::DecodeError;

/// Why a connection ends. The protocol has no way to report it to the client, so it is counted and logged.
#[derive(Debug, thiserror::Error)]
pub(super) enum Closing {
    #[error("the client closed it, or it broke")]
    Client,
    #[error("it was idle")]
    Idle,
    #[error("the node is shutting down")]
    Shutdown,
    #[error("not all nodes support Kafka's protocol yet, or this node hasn't found its cluster")]
    NotReady,
    #[error("a request claims {bytes} bytes, and the limit is {limit}")]
    TooLarge { bytes: usize, limit: usize },
    #[error("a request is malformed: {0}")]
    Malformed(#[from] DecodeError),
    #[error("API {key} isn't offered in version {version}")]
    Unsupported { key: i16, version: i16 },
    #[error("a request arrives too slowly")]
    SlowRequest,
    #[error("the client doesn't read its responses")]
    SlowReader,
    #[error("{}", .0.message())]
    Unauthenticated(ApiError),
    #[error("a Produce request with acks=0 has failed")]
    ProduceFailed,
}

impl Closing {
    /// The label in `quorate_kafka_closed_connections_total`.
    pub(super) fn cause(&self) -> &'static str {
        match self {
            Self::Client => "client",
            Self::Idle => "idle",
            Self::Shutdown => "shutdown",
            Self::NotReady => "not_ready",
            Self::TooLarge { .. } => "too_large",
            Self::Malformed(_) => "malformed",
            Self::Unsupported { .. } => "unsupported",
            Self::SlowRequest | Self::SlowReader => "slow",
            Self::Unauthenticated(_) => "unauthenticated",
            Self::ProduceFailed => "produce_failed",
        }
    }
}
