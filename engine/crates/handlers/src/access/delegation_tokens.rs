//! The APIs of delegation tokens (KIP-48), which Walrus does not have.
//!
//! They return the same error as a Kafka broker without `delegation.token.secret.key`, which is Kafka's default. Such a
//! broker still lists them in `ApiVersions`. Walrus does too, because tools that guess a broker's version from that
//! list would otherwise take it for Kafka 1.0.

use walrus_server::kafka::errors::Code;
use walrus_server::kafka::handler::RequestContext;
use walrus_server::kafka::messages::delegation_tokens::{
    CreateDelegationTokenRequest, CreateDelegationTokenResponse, DescribeDelegationTokenRequest,
    DescribeDelegationTokenResponse, ExpireDelegationTokenRequest, ExpiryResponse, RenewDelegationTokenRequest,
};

const DISABLED: Code = Code::DelegationTokenAuthDisabled;

pub(crate) async fn create(
    _: &RequestContext<'_>,
    _: CreateDelegationTokenRequest<'_>,
) -> CreateDelegationTokenResponse {
    CreateDelegationTokenResponse { error_code: DISABLED, ..Default::default() }
}

pub(crate) async fn renew(_: &RequestContext<'_>, _: RenewDelegationTokenRequest<'_>) -> ExpiryResponse {
    ExpiryResponse { error_code: DISABLED, ..Default::default() }
}

pub(crate) async fn expire(_: &RequestContext<'_>, _: ExpireDelegationTokenRequest<'_>) -> ExpiryResponse {
    ExpiryResponse { error_code: DISABLED, ..Default::default() }
}

pub(crate) async fn describe(
    _: &RequestContext<'_>,
    _: DescribeDelegationTokenRequest<'_>,
) -> DescribeDelegationTokenResponse {
    DescribeDelegationTokenResponse { error_code: DISABLED, ..Default::default() }
}
