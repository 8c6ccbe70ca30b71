//! The APIs of delegation tokens (KIP-48), which Walrus does not have.
//!
//! They answer as a Kafka broker does by default, when it has no `delegation.token.secret.key`. Such a broker lists
//! them too, and tools that guess a broker's version take one without them for Kafka 1.0.

use crate::server::kafka::errors::Code;
use crate::server::kafka::handler::RequestContext;
use crate::server::kafka::messages::delegation_tokens::{
    CreateDelegationTokenRequest, CreateDelegationTokenResponse, DescribeDelegationTokenRequest,
    DescribeDelegationTokenResponse, ExpireDelegationTokenRequest, ExpiryResponse, RenewDelegationTokenRequest,
};

const DISABLED: Code = Code::DelegationTokenAuthDisabled;

pub async fn create(_: &RequestContext<'_>, _: CreateDelegationTokenRequest<'_>) -> CreateDelegationTokenResponse {
    CreateDelegationTokenResponse { error_code: DISABLED, ..Default::default() }
}

pub async fn renew(_: &RequestContext<'_>, _: RenewDelegationTokenRequest<'_>) -> ExpiryResponse {
    ExpiryResponse { error_code: DISABLED, ..Default::default() }
}

pub async fn expire(_: &RequestContext<'_>, _: ExpireDelegationTokenRequest<'_>) -> ExpiryResponse {
    ExpiryResponse { error_code: DISABLED, ..Default::default() }
}

pub async fn describe(
    _: &RequestContext<'_>,
    _: DescribeDelegationTokenRequest<'_>,
) -> DescribeDelegationTokenResponse {
    DescribeDelegationTokenResponse { error_code: DISABLED, ..Default::default() }
}
