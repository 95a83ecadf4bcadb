//! Derives the names of a topic and a subscription from a `JoinBusRequest`.

use quorate_model::bus::BusTopic;
use quorate_model::{NameError, Reason, SubscriptionName, TopicName};
use quorate_proto::v1::{self, BusUse};

use crate::platform::error::ApiError;

/// The topic and the subscription of one use of a bus.
pub(crate) struct BusNames {
    pub(crate) kind: BusUse,
    pub(crate) topic: BusTopic,
    pub(crate) subscription: Option<BusSubscription>,
}

/// The subscription of an event, a task or a saga's step.
pub(crate) struct BusSubscription {
    pub(crate) name: SubscriptionName,
    /// The value of the attribute by which the subscription selects its messages.
    pub(crate) selected: String,
}

impl BusNames {
    pub(crate) fn of(request: &v1::JoinBusRequest) -> Result<Self, ApiError> {
        let v1::JoinBusRequest { bus, name, service, .. } = request;
        check_name("bus", bus)?;
        TopicName::parse(&BusTopic::Results.name_in(bus)).map_err(|error| invalid_name("bus", &error))?;
        let subscription = |infix: &str, prefix: &str| -> Result<_, ApiError> {
            check_name("name", name)?;
            let full = SubscriptionName::parse(&format!("{bus}.{infix}.{name}"));
            let full = full.map_err(|error| invalid_name("name", &error))?;
            Ok(Some(BusSubscription { name: full, selected: format!("{prefix}{name}") }))
        };

        let kind = request.r#use();
        let names = |topic, subscription| Self { kind, topic, subscription };
        Ok(match kind {
            BusUse::Unspecified => {
                let expected = "one of the values of BusUse, such as BUS_USE_HANDLE_TASK";
                return Err(ApiError::invalid(Reason::InvalidArgument, "use", &request.r#use, expected));
            }
            BusUse::PublishEvents => names(BusTopic::Events, None),
            BusUse::HandleEvent => {
                check_name("service", service)?;
                names(BusTopic::Events, subscription(&format!("{service}.on"), "")?)
            }
            BusUse::SubmitTask | BusUse::HandleTask => names(BusTopic::Tasks, subscription("task", "")?),
            BusUse::StartSagas => names(BusTopic::Sagas, None),
            BusUse::HandleAction => names(BusTopic::Sagas, subscription("do", "do:")?),
            BusUse::HandleCompensation => names(BusTopic::Sagas, subscription("undo", "undo:")?),
        })
    }

    pub(crate) fn is_sender(&self) -> bool {
        matches!(self.kind, BusUse::PublishEvents | BusUse::SubmitTask | BusUse::StartSagas)
    }
}

fn check_name(field: &str, name: &str) -> Result<(), ApiError> {
    TopicName::parse_plain(name).map(drop).map_err(|error| invalid_name(field, &error))
}

pub(crate) fn invalid_name(field: &str, error: &NameError) -> ApiError {
    ApiError::new(error.reason(), format!("{field}: {error}")).with("field", &field)
}
