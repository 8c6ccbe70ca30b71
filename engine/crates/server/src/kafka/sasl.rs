//! The login of the Kafka protocol: `ApiVersions`, `SaslHandshake`, and then one or two `SaslAuthenticate`.

use std::time::Duration;

use tokio::time::Instant;
use walrus_context::error::ErrorKind;
use walrus_security::sasl::{Logins, Mechanism, Step};

use super::api_versions;
use super::apis::Api;
use super::clients::Abilities;
use super::errors::Code;
use super::messages::cluster::ApiVersionsResponse;
use super::messages::sasl::{
    SaslAuthenticateRequest, SaslAuthenticateResponse, SaslHandshakeRequest, SaslHandshakeResponse,
};
use super::request::{Header, Request};
use super::wire::Encode;
use crate::detect_protocol::Protocol;
use crate::login::{Admission, Attempt, PendingClient, Port};

pub(super) const OUT_OF_ORDER: &str =
    "the SASL requests are out of order; send one SaslHandshake, and then SaslAuthenticate";

/// Serves the client until it has logged in. Returns `None` if the connection has ended instead.
pub(crate) async fn log_in(client: &mut PendingClient<'_>, logins: &Logins) -> Option<Admission> {
    let mechanism = negotiate(client).await?;
    let mut server = logins.start(mechanism);
    let attempt = Attempt::begin(client.port);

    loop {
        let bytes = client.next_request(Protocol::Kafka).await?;
        let Ok(request) = Request::parse(&bytes) else { return client.demand_login(Protocol::Kafka).await };
        let header = request.header;
        let received = Instant::now();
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

        let lifetime = admission.as_ref().and_then(|admission| admission.lifetime(client.port));
        let frame = encode(client, header, &success(&reply, lifetime));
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
                let sent = request.decode().ok()?;
                client.abilities = Abilities::reported_in(&sent);
                let response =
                    api_versions::describe(&client.port.broker.context, header.version, request.client_id, &sent);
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
    let (response, chosen) = choose(client.port, request.header.version, mechanism);
    let frame = encode(client, request.header, &response);
    match chosen {
        Ok(mechanism) => client.send(&frame).await.map(|()| mechanism),
        Err(reason) => {
            client.log_failure(reason);
            client.close_with(&frame).await
        }
    }
}

/// Returns the response to a handshake, together with the chosen mechanism or, if there is none, the reason to log.
pub(super) fn choose(
    port: &Port,
    version: i16,
    name: &str,
) -> (SaslHandshakeResponse<'static>, Result<Mechanism, &'static str>) {
    let chosen = match Mechanism::from_name(name) {
        _ if version == 0 => Err("the client uses SaslHandshake version 0; configure it to use version 1"),
        Some(mechanism) if port.offers(mechanism) => Ok(mechanism),
        Some(Mechanism::OauthBearer) => Err("OAUTHBEARER needs --oauth-issuer, and TLS or a loopback listener"),
        Some(_) => Err("PLAIN needs TLS or a loopback listener; use SCRAM, or TLS"),
        None => Err("the client's SASL mechanism is not supported; use SCRAM, PLAIN or OAUTHBEARER"),
    };
    let error_code = match chosen {
        Ok(_) => Code::None,
        Err(_) if version == 0 => Code::UnsupportedVersion,
        Err(_) => Code::UnsupportedSaslMechanism,
    };
    let mechanisms = Mechanism::ALL.into_iter().filter(|it| port.offers(*it)).map(Mechanism::name).collect();
    (SaslHandshakeResponse { error_code, mechanisms }, chosen)
}

/// Ends the connection after a request that does not belong at this point of the login.
async fn reject<T>(client: &mut PendingClient<'_>, header: Header) -> Option<T> {
    if !matches!(header.api, Api::Versions | Api::SaslHandshake | Api::SaslAuthenticate) {
        return client.demand_login(Protocol::Kafka).await;
    }
    client.log_failure(OUT_OF_ORDER);
    let frame = encode(client, header, &*illegal_state(header.api, OUT_OF_ORDER));
    client.close_with(&frame).await
}

fn encode(client: &PendingClient<'_>, header: Header, response: &dyn Encode) -> Vec<u8> {
    let mut frame = Vec::new();
    header.put_response(&client.port.broker.counters, &mut frame, response);
    frame
}

pub(super) fn success(auth_bytes: &[u8], lifetime: Option<Duration>) -> SaslAuthenticateResponse<'_> {
    // A lifetime of 0 tells the client that the session never expires, so round a real one up to at least 1 ms.
    let session_lifetime_ms = lifetime.map_or(0, |lifetime| lifetime.as_millis().max(1) as i64);
    SaslAuthenticateResponse { auth_bytes, session_lifetime_ms, ..Default::default() }
}

pub(super) fn failure(error_code: Code, text: &str) -> SaslAuthenticateResponse<'_> {
    SaslAuthenticateResponse { error_code, error_message: Some(text), ..Default::default() }
}

pub(super) fn illegal_state(api: Api, text: &'static str) -> Box<dyn Encode> {
    let error_code = Code::IllegalSaslState;
    match api {
        Api::Versions => Box::new(ApiVersionsResponse { error_code, ..Default::default() }),
        Api::SaslHandshake => Box::new(SaslHandshakeResponse { error_code, mechanisms: Vec::new() }),
        _ => Box::new(failure(error_code, text)),
    }
}
