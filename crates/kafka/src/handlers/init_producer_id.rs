//! InitProducerId.

use quorate_kafka_wire::messages::{InitProducerIdRequest, InitProducerIdResponse};

use crate::call::Call;
use crate::errors;

/// A producer without a transactional id gets a new random id with every call, and nothing is stored.
pub(crate) async fn init_producer_id(call: &Call, request: InitProducerIdRequest) -> InitProducerIdResponse {
    if request.transactional_id.is_some() {
        return super::init_transactional_id(call, request).await;
    }
    match call.session.new_producer_id().await {
        Ok(producer_id) => InitProducerIdResponse { producer_id, producer_epoch: 0, ..Default::default() },
        Err(error) => {
            let error_code = errors::transaction_code(&error);
            InitProducerIdResponse { error_code, producer_epoch: -1, ..Default::default() }
        }
    }
}
