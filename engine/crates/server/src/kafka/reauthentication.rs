//! The SASL requests of a connection that has logged in (KIP-368). See [`Lifetime`].

use std::time::Duration;

use tokio::time::Instant;
use walrus_context::error::{BrokerError, ErrorKind};
use walrus_security::sasl::{SaslServer, Step};
use walrus_security::token::LOGIN_BYTES_MAX;

use super::apis::Api;
use super::connection::Connection;
use super::errors::Code;
use super::messages::sasl::{SaslAuthenticateRequest, SaslHandshakeRequest};
use super::produce::redirect::Redirect;
use super::request::{Header, Request};
use super::sasl;
use crate::connection::Close;
use crate::login::{Attempt, Lifetime};

/// Timeout for a login, from its handshake on. Without it, a client could keep a SCRAM challenge and answer it long
/// after the password has changed.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(10);

/// A login that has passed its handshake.
pub(super) struct Exchange {
    server: SaslServer,
    deadline: Instant,
}

impl Connection {
    /// Fails if the session has ended, unless the request may renew it.
    #[inline]
    pub(super) fn check_lifetime(&self, api: Api) -> Result<(), Close> {
        let Some(lifetime) = &self.channel.lifetime else { return Ok(()) };
        // Once a redirect has been signalled, the connection discards SASL requests, so they cannot renew the session.
        let renews = matches!(api, Api::SaslHandshake | Api::SaslAuthenticate)
            && lifetime.is_renewable()
            && self.redirect != Redirect::Signalled;
        if renews { Ok(()) } else { lifetime.check().map_err(Close::Rejected) }
    }

    /// Serves `SaslHandshake` or `SaslAuthenticate`. Each of them advances the login or closes the connection, so they
    /// cannot keep an ended session open.
    pub(super) async fn reauthenticate(&mut self, request: Request<'_>) -> Result<(), Close> {
        let header = request.header;
        let Some(lifetime) = self.channel.renewable_lifetime().cloned() else {
            let text = "this connection has already logged in, or its listener does not use SASL";
            self.respond(header, &*sasl::illegal_state(header.api, text));
            return Ok(());
        };
        match (header.api, self.exchange.take()) {
            (Api::SaslHandshake, None) => {
                let SaslHandshakeRequest { mechanism } = request.decode()?;
                let (response, chosen) = sasl::choose(&self.channel.port, header.version, mechanism);
                self.respond(header, &response);
                let mechanism = chosen.map_err(|reason| Close::Rejected(lifetime.reject(reason)))?;
                let server = lifetime.logins().start(mechanism);
                self.exchange = Some(Box::new(Exchange { server, deadline: Instant::now() + EXCHANGE_TIMEOUT }));
                Ok(())
            }
            (Api::SaslAuthenticate, Some(exchange)) => self.continue_login(request, exchange, lifetime).await,
            _ => {
                self.respond(header, &*sasl::illegal_state(header.api, sasl::OUT_OF_ORDER));
                Err(Close::Rejected(lifetime.reject(sasl::OUT_OF_ORDER)))
            }
        }
    }

    async fn continue_login(
        &mut self,
        request: Request<'_>,
        mut exchange: Box<Exchange>,
        lifetime: Lifetime,
    ) -> Result<(), Close> {
        let SaslAuthenticateRequest { auth_bytes } = request.decode()?;
        let received = Instant::now();
        if auth_bytes.len() > LOGIN_BYTES_MAX || received > exchange.deadline {
            return Err(Close::Rejected(lifetime.reject("the login exceeded 64 KiB or 10 s; connect again")));
        }
        let attempt = Attempt::begin(&self.channel.port);
        let step = self.channel.send_while(Box::pin(exchange.server.step(auth_bytes, &attempt.access))).await?;
        let (reply, checked) = match step {
            Ok(Step { reply, principal: None }) => {
                self.exchange = Some(exchange);
                self.respond(request.header, &sasl::success(&reply, None));
                return Ok(());
            }
            Ok(Step { reply, principal: Some(principal) }) => (reply, Ok(principal)),
            Err(error) => (Vec::new(), Err(error)),
        };
        let renewed = self.channel.send_while(Box::pin(lifetime.renew(checked, received))).await?;
        let lifetime = renewed.map_err(|rejection| self.fail_login(request.header, rejection))?;
        self.respond(request.header, &sasl::success(&reply, Some(lifetime.length())));
        self.channel.lifetime = Some(Box::new(lifetime));
        Ok(())
    }

    fn fail_login(&mut self, header: Header, rejection: BrokerError) -> Close {
        // Send an error response only if the failure is final, because clients may give up after it. For a transient
        // failure, just close the connection, which makes them retry.
        if rejection.kind == ErrorKind::Unauthenticated {
            self.respond(header, &sasl::failure(Code::SaslAuthenticationFailed, &rejection.text));
        }
        Close::Rejected(rejection)
    }
}
