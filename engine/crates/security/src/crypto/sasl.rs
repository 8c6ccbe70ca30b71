//! The SASL mechanisms, from `rsasl`.

use rsasl::callback::{Context, Request, SessionCallback, SessionData};
use rsasl::mechanisms::scram::properties::ScramStoredPassword;
use rsasl::prelude::{Mechname, SASLClient, SASLConfig, SASLServer, Session, SessionError, Validation};
use rsasl::property::{AuthId, AuthzId};
use rsasl::validate::{Validate, ValidationError};

use crate::{Credential, Password, Scram, SecurityError};

/// The authorization id and the user of an exchange that the mechanism has accepted.
struct Names;

impl Validation for Names {
    type Value = (String, String);
}

/// Supplies the credential of a SCRAM exchange. PLAIN needs none.
struct Callback(Option<Credential>);

impl SessionCallback for Callback {
    fn callback(&self, _: &SessionData, _: &Context, request: &mut Request) -> Result<(), SessionError> {
        if let Some(credential @ Credential { salt, stored_key, server_key, .. }) = &self.0 {
            let stored = ScramStoredPassword::new(
                credential.iterations(),
                salt.expose(),
                stored_key.expose(),
                server_key.expose(),
            );
            request.satisfy::<ScramStoredPassword>(&stored)?;
        }
        Ok(())
    }

    fn validate(&self, _: &SessionData, context: &Context, validate: &mut Validate<'_>) -> Result<(), ValidationError> {
        let names = [context.get_ref::<AuthzId>(), context.get_ref::<AuthId>()];
        validate.finalize::<Names>(names.map(|name| name.unwrap_or_default().to_owned()).into());
        Ok(())
    }
}

fn mechanism(name: &str) -> &Mechname {
    Mechname::parse(name.as_bytes()).expect("is a valid name")
}

fn start_server(name: &str, credential: Option<Credential>) -> Session<Names> {
    let config = SASLConfig::builder().with_defaults().with_callback(Callback(credential)).expect("is valid");
    SASLServer::new(config).start_suggested(mechanism(name)).expect("the mechanism is compiled in")
}

fn step<V: Validation>(session: &mut Session<V>, message: Option<&[u8]>) -> Option<Vec<u8>> {
    let mut reply = Vec::new();
    session.step(message, &mut reply).ok().map(|_| reply)
}

/// Returns the authorization id and the user of a PLAIN message. The password has not been checked.
pub(crate) fn plain_names(message: &[u8]) -> Option<(String, String)> {
    let mut session = start_server("PLAIN", None);
    step(&mut session, Some(message))?;
    session.validation()
}

/// A SCRAM server that has sent its challenge.
pub(crate) struct ServerExchange(Session<Names>);

impl ServerExchange {
    /// Returns the challenge for the client's first message.
    pub(crate) fn start(credential: Credential, message: &[u8]) -> Option<(Self, Vec<u8>)> {
        let mut session = start_server(credential.scram().name(), Some(credential));
        let challenge = step(&mut session, Some(message))?;
        Some((ServerExchange(session), challenge))
    }

    /// Returns the last message if the client's proof is right.
    pub(crate) fn finish(mut self, message: &[u8]) -> Option<Vec<u8>> {
        let reply = step(&mut self.0, Some(message))?;
        // The step also succeeds after a wrong proof. Only the validation tells the two apart.
        self.0.validation().map(|_| reply)
    }
}

/// A SCRAM client that has sent its first message.
pub(crate) struct ClientExchange(Session);

impl ClientExchange {
    pub(crate) fn start(scram: Scram, user: &str, password: &Password) -> Result<(Self, Vec<u8>), SecurityError> {
        let invalid = || SecurityError::new("the user name must not be empty, and the password must be UTF-8");
        let password = str::from_utf8(password.expose()).map_err(|_| invalid())?;
        let config = SASLConfig::with_credentials(None, user.to_owned(), password.to_owned()).expect("is valid");
        let started = SASLClient::new(config).start_suggested(&[mechanism(scram.name())]);
        let mut session = started.expect("the mechanism is compiled in");
        let message = step(&mut session, None).ok_or_else(invalid)?;
        Ok((ClientExchange(session), message))
    }

    pub(crate) fn step(&mut self, message: &[u8]) -> Option<Vec<u8>> {
        step(&mut self.0, Some(message))
    }
}
