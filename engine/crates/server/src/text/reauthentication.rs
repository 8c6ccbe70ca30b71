//! `AUTH` and `AUTH-TOKEN` on a connection that has logged in. See [`Lifetime`](crate::login::Lifetime).

use tokio::time::Instant;

use super::connection::{Connection, Next};
use super::errors::lone_reply;
use crate::connection::Close;
use crate::login::{Attempt, Credentials};

impl Connection {
    /// Parses a request as a login. Returns `None` if it is not one, or if this connection's session cannot be renewed.
    pub(super) fn parse_login<'a>(&self, request: &'a [u8]) -> Option<Next<'a>> {
        self.channel.renewable_lifetime().and_then(|_| Credentials::parse(request)).map(Next::Login)
    }

    /// Fails if the session has ended, unless the collected input begins with a login.
    #[inline]
    pub(super) fn check_lifetime(&self, next: &Next<'_>) -> Result<(), Close> {
        let Some(lifetime) = &self.channel.lifetime else { return Ok(()) };
        let renews = self.writes.is_empty() && matches!(next, Next::Login(_));
        if renews { Ok(()) } else { lifetime.check().map_err(Close::Rejected) }
    }

    pub(super) async fn reauthenticate(&mut self, credentials: Credentials<'_>) -> Result<(), Close> {
        self.channel.drain().await?;
        let lifetime = self.channel.renewable_lifetime().expect("`parse_login` has checked it").clone();
        let attempt = Attempt::begin(&self.channel.port);
        let renewal = async move {
            let received = Instant::now();
            let checked = credentials.check(&lifetime.logins(), &attempt).await;
            lifetime.renew(checked, received).await
        };
        let lifetime = self.channel.send_while(Box::pin(renewal)).await?.map_err(Close::Rejected)?;
        let reply = lone_reply(Ok(Some(lifetime.length())), self.uses_lines());
        self.channel.output.small.extend_from_slice(&reply);
        self.channel.lifetime = Some(Box::new(lifetime));
        Ok(())
    }
}
