//! `InitProducerId`: assigns an id to an idempotent or transactional producer.

use walrus_context::access::{Operation, Resource, ResourceType, Session};
use walrus_partitions::transactions::Producer;
use walrus_server::connection::Close;
use walrus_server::kafka::authorize::Guarded;
use walrus_server::kafka::errors::Code;
use walrus_server::kafka::handler::RequestContext;
use walrus_server::kafka::messages::records::{InitProducerIdRequest, InitProducerIdResponse};

use crate::transactions::{code, random_producer_id, transaction_coordinator};

/// The first version that has `PRODUCER_FENCED`.
const FENCED_VERSION: i16 = 4;

/// Assigns a random 63-bit id, which needs no coordination. Among a million active producers, the probability of
/// any collision is about 1 in 20 million. An idempotent producer that names its previous id gets a new one, as in
/// Kafka. A transactional id keeps its producer id.
pub(crate) async fn init_producer_id(
    context: &RequestContext<'_>,
    request: InitProducerIdRequest<'_>,
) -> Result<InitProducerIdResponse, Close> {
    let new_id = random_producer_id()?;
    let assigned = if (request.producer_id == -1) != (request.producer_epoch == -1) {
        Err(Code::InvalidRequest)
    } else if let Some(id) = request.transactional_id {
        init_transactional(context, id, &request, new_id).await
    } else {
        check_idempotent(&context.session).map(|()| Producer { id: new_id, epoch: 0 })
    };
    let error_code = code(&assigned, context.version >= FENCED_VERSION);
    let Producer { id: producer_id, epoch: producer_epoch } = assigned.unwrap_or(Producer { id: -1, epoch: -1 });
    Ok(InitProducerIdResponse { error_code, producer_id, producer_epoch, ..Default::default() })
}

async fn init_transactional(
    context: &RequestContext<'_>,
    id: Guarded<'_>,
    request: &InitProducerIdRequest<'_>,
    new_id: i64,
) -> Result<Producer, Code> {
    let (coordinator, id) = transaction_coordinator(context, id, Operation::Write)?;
    let claimed = Producer { id: request.producer_id, epoch: request.producer_epoch };
    let claimed = (claimed.id >= 0).then_some(claimed);
    Ok(coordinator.init(id, claimed, request.transaction_timeout_ms, new_id, context.session.owner()).await?)
}

fn check_idempotent(session: &Session) -> Result<(), Code> {
    if session.allows_any(Operation::Write, ResourceType::Topic) {
        return Ok(());
    }
    session.require(Operation::IdempotentWrite, Resource::Cluster).map_err(|rejection| rejection.kind.into())
}
