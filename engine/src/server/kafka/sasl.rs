//! The login of the Kafka protocol: `ApiVersions`, `SaslHandshake`, and then one or two `SaslAuthenticate`.

use tokio::time::Instant;
use walrus_security::sasl::{Logins, Mechanism, Step};

use super::api_versions;
use super::apis::Api;
use super::errors::Code;
use super::messages::sasl::{
    SaslAuthenticateRequest, SaslAuthenticateResponse, SaslHandshakeRequest, SaslHandshakeResponse,
};
use super::request::{Header, Request};
use super::wire::Encode;
use crate::error::ErrorKind;
use crate::server::detect_protocol::Protocol;
use crate::server::login::{Admission, Attempt, PendingClient};

/// Serves the client until it has logged in. Returns `None` if the connection has ended instead.
pub(in crate::server) async fn log_in(client: &mut PendingClient<'_>, logins: &Logins) -> Option<Admission> {
    let mechanism = negotiate(client).await?;
    let (mut server, attempt) = (logins.start(mechanism), Attempt::begin(client.port));
    loop {
        let bytes = client.next_request(Protocol::Kafka).await?;
        let Ok(request) = Request::parse(&bytes) else { return client.demand_login(Protocol::Kafka).await };
        let (header, received) = (request.header, Instant::now());
        if header.api != Api::SaslAuthenticate {
            return reject(client, header).await;
        }
        let SaslAuthenticateRequest { auth_bytes } = request.decode().ok()?;
        let (reply, checked) = match server.step(auth_bytes, &attempt.access).await {
            Ok(Step { reply, principal }) => (reply, principal.map(Ok)),
            Err(error) => (Vec::new(), Some(Err(error))),
        };
        let admission = match checked {
            None => None,
            Some(checked) => match client.conclude(&attempt, checked, mechanism.name(), received).await {
                Ok(admission) => Some(admission),
                Err(rejection) if rejection.kind == ErrorKind::Unauthenticated => {
                    let frame = encode(client, header, &failure(Code::SaslAuthenticationFailed, &rejection.text));
                    return client.close_with(&frame).await;
                }
                Err(rejection) => return client.reject(Protocol::Kafka, &rejection).await,
            },
        };
        let frame = encode(client, header, &SaslAuthenticateResponse { auth_bytes: &reply, ..Default::default() });
        client.send(&frame).await?;
        if admission.is_some() {
            return admission;
        }
    }
}

/// Serves the client until it has chosen a mechanism.
async fn negotiate(client: &mut PendingClient<'_>) -> Option<Mechanism> {
    loop {
        let bytes = client.next_request(Protocol::Kafka).await?;
        let Ok(request) = Request::parse(&bytes) else { return client.demand_login(Protocol::Kafka).await };
        match request.header.api {
            Api::Versions => {
                let header = request.header;
                let response = api_versions::describe(
                    &client.port.broker.context,
                    header.version,
                    request.client_id,
                    &request.decode().ok()?,
                );
                let frame = encode(client, header, &response);
                client.send(&frame).await?;
            }
            Api::SaslHandshake => return handshake(client, request).await,
            _ => return reject(client, request.header).await,
        }
    }
}

async fn handshake(client: &mut PendingClient<'_>, request: Request<'_>) -> Option<Mechanism> {
    let SaslHandshakeRequest { mechanism } = request.decode().ok()?;
    let is_confidential = client.port.is_confidential;
    let is_offered = |mechanism: &Mechanism| is_confidential || *mechanism != Mechanism::Plain;
    let chosen = match Mechanism::from_name(mechanism) {
        _ if request.header.version == 0 => {
            Err((Code::UnsupportedVersion, "the client uses SaslHandshake version 0; configure it to use version 1"))
        }
        Some(mechanism) if is_offered(&mechanism) => Ok(mechanism),
        Some(_) => Err((Code::UnsupportedSaslMechanism, "PLAIN needs TLS or a loopback listener; use SCRAM, or TLS")),
        None => Err((
            Code::UnsupportedSaslMechanism,
            "the client's SASL mechanism is not supported; use SCRAM-SHA-256, SCRAM-SHA-512 or PLAIN",
        )),
    };
    let error_code = chosen.err().map_or(Code::None, |(code, _)| code);
    let mechanisms = Mechanism::ALL.into_iter().filter(is_offered).map(Mechanism::name).collect();
    let frame = encode(client, request.header, &SaslHandshakeResponse { error_code, mechanisms });
    match chosen {
        Ok(mechanism) => client.send(&frame).await.map(|()| mechanism),
        Err((_, reason)) => {
            client.log_failure(reason);
            client.close_with(&frame).await
        }
    }
}

/// Ends the connection after a request that does not belong at this point of the login.
async fn reject<T>(client: &mut PendingClient<'_>, header: Header) -> Option<T> {
    if !matches!(header.api, Api::SaslHandshake | Api::SaslAuthenticate) {
        return client.demand_login(Protocol::Kafka).await;
    }
    let text = "the SASL requests are out of order; send one SaslHandshake, and then SaslAuthenticate";
    client.log_failure(text);
    let frame = encode(client, header, &*illegal_state(header.api, text));
    client.close_with(&frame).await
}

fn encode(client: &PendingClient<'_>, header: Header, response: &dyn Encode) -> Vec<u8> {
    let mut frame = Vec::new();
    header.put_response(&client.port.broker.counters, &mut frame, response);
    frame
}

fn failure(error_code: Code, text: &str) -> SaslAuthenticateResponse<'_> {
    SaslAuthenticateResponse { error_code, error_message: Some(text), ..Default::default() }
}

fn illegal_state(api: Api, text: &'static str) -> Box<dyn Encode> {
    if api == Api::SaslHandshake {
        Box::new(SaslHandshakeResponse { error_code: Code::IllegalSaslState, mechanisms: Vec::new() })
    } else {
        Box::new(failure(Code::IllegalSaslState, text))
    }
}

/// Returns the response to a SASL request outside the login phase. The connection keeps its principal.
pub(super) fn after_login(api: Api) -> Box<dyn Encode> {
    illegal_state(api, "this connection has already logged in, or its listener does not use SASL")
}
