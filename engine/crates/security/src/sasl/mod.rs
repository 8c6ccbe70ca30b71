//! Logins with SCRAM, PLAIN and OAUTHBEARER. This module does no I/O; the caller carries the messages.
//!
//! An unknown user gets a decoy credential and then fails like a wrong password. To keep the two alike, the caller must
//! answer every failure as its [`Disclosure`] says, and close the connection.

#[cfg(test)]
mod tests;

use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::{Mutex as Queue, OwnedSemaphorePermit, Semaphore};
use walrus_common::platform::exec;

use crate::access::Access;
use crate::crypto::{self, ClientExchange, ServerExchange};
use crate::login_slots::{ByAddress, source_of};
use crate::tls::ADMIN_PASSWORD_FILE;
use crate::token::{self, Defect, Issuer};
use crate::{Credential, Password, Principal, Scram, Secret, SecurityError};

/// All that a client learns about a failed login with a password.
pub const FAILURE_TEXT: &str = "Authentication failed: invalid user name or password";
/// The delay before such a login is answered.
pub const FAILURE_DELAY: Duration = Duration::from_secs(1);
/// Maximum number of passwords that are hashed at a time, so that unauthenticated clients cannot occupy every core.
const CHECKS_MAX: usize = 2;
/// A failed check rests this many times as long as it has hashed, so wrong passwords get at most half a core.
const REST_FACTOR: u32 = 3;
/// Maximum number of characters of a claimed name that an error keeps.
const CLAIMED_CHARS_MAX: usize = 255;

/// A SASL mechanism.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mechanism {
    Scram(Scram),
    /// Sends the password itself, so offer it only over TLS or on loopback.
    Plain,
    /// Sends a token, which needs the same protection.
    OauthBearer,
}

impl Mechanism {
    pub const ALL: [Mechanism; 4] =
        [Mechanism::Scram(Scram::Sha256), Mechanism::Scram(Scram::Sha512), Mechanism::Plain, Mechanism::OauthBearer];

    pub fn name(self) -> &'static str {
        match self {
            Mechanism::Scram(scram) => scram.name(),
            Mechanism::Plain => "PLAIN",
            Mechanism::OauthBearer => "OAUTHBEARER",
        }
    }

    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|mechanism| mechanism.name() == name)
    }
}

/// Why a login failed. This is for the operator's log.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub struct LoginError {
    /// The name that the client claimed, if it got that far. It may contain any character, so log it with `Debug`.
    pub user: Option<String>,
    pub reason: &'static str,
    pub disclosure: Disclosure,
}

/// What a client may learn about its failed login.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Disclosure {
    /// Only [`FAILURE_TEXT`], and only [`FAILURE_DELAY`] after its message arrived.
    Nothing,
    /// This text, at once. A token cannot be guessed, so a delay would protect nothing.
    Text(&'static str),
    /// The reason, and that it should retry.
    Undecided,
}

const MALFORMED: LoginError = LoginError {
    user: None,
    reason: "the SASL message is malformed; check the client's SASL settings",
    disclosure: Disclosure::Nothing,
};
const WRONG_PASSWORD: &str = "the password is wrong; correct it in the client";
const UNKNOWN_USER: &str = "the user does not exist; create it with `walrus-cli user create`";
const NO_CREDENTIAL: &str =
    "the user's current password is not set for this SCRAM mechanism; set it, or use the other mechanism";
const NEWEST_DELETED: &str = "the credential of the user's newest password was deleted; set the password again";
const OTHER_IDENTITY: &str = "the client asked to act as another user; remove its authorization id";
const REPEATED_NONCE: &str =
    "the client repeated its SCRAM nonce, as librdkafka does up to 2.6.0; upgrade it, or use PLAIN over TLS";

fn failed(user: &str, reason: &'static str) -> LoginError {
    LoginError { user: Some(user.chars().take(CLAIMED_CHARS_MAX).collect()), reason, disclosure: Disclosure::Nothing }
}

/// Checks the logins of one node. Clones share the limit on concurrent password checks.
#[derive(Debug, Clone)]
pub struct Logins {
    issuers: Arc<[Issuer]>,
    admin: Arc<[Credential]>,
    checks: Checks,
}

/// Limits the concurrent password checks, and serves the clients' addresses in turn.
#[derive(Debug, Clone)]
struct Checks {
    free: Arc<Semaphore>,
    queues: Arc<ByAddress<Queue<()>>>,
    /// Selects the queue of this clone.
    source: IpAddr,
}

impl Checks {
    fn new() -> Self {
        Checks {
            free: Arc::new(Semaphore::new(CHECKS_MAX)),
            queues: Arc::default(),
            source: Ipv4Addr::UNSPECIFIED.into(),
        }
    }

    async fn acquire(&self) -> OwnedSemaphorePermit {
        // Only the head of each queue waits for the semaphore, so a check waits for one check per other source.
        let _head = self.queues.get(self.source).lock_owned().await;
        Arc::clone(&self.free).acquire_owned().await.expect("the semaphore is never closed")
    }
}

/// The credentials that a login is checked against, and what a match would prove.
struct Candidate {
    /// Never empty.
    credentials: Vec<Credential>,
    name: String,
    /// The principal, or why the credential is a decoy.
    principal: Result<Principal, &'static str>,
}

impl Candidate {
    /// `matched` is the index of the credential whose password the client has proved.
    fn conclude(mut self, matched: Option<usize>) -> Result<Principal, LoginError> {
        let principal = self.principal.map_err(|reason| failed(&self.name, reason))?;
        let index = matched.ok_or_else(|| failed(&self.name, WRONG_PASSWORD))?;
        Ok(principal.proven_by(self.credentials.swap_remove(index)))
    }
}

impl Logins {
    /// Reads the superuser's password from a security directory.
    pub fn load(dir: &Path) -> Result<Self, SecurityError> {
        crypto::check_available()?;
        Self::new(&Password::read_private(&dir.join(ADMIN_PASSWORD_FILE))?)
    }

    pub fn new(admin_password: &Password) -> Result<Self, SecurityError> {
        let admin = Scram::ALL.into_iter().map(|scram| Credential::from_password(scram, admin_password));
        Ok(Logins { issuers: Arc::default(), admin: admin.collect::<Result<_, _>>()?, checks: Checks::new() })
    }

    /// Starts the server's side of a SASL exchange.
    pub fn start(&self, mechanism: Mechanism) -> SaslServer {
        SaslServer { logins: self.clone(), state: State::Started(mechanism) }
    }

    /// Returns a clone whose password checks wait in the queue of `host`, and not behind those of other addresses.
    #[must_use]
    pub fn for_client(&self, host: IpAddr) -> Self {
        let mut logins = self.clone();
        logins.checks.source = source_of(host);
        logins
    }

    /// Checks a password on the blocking pool, against the credentials of the user's newest password.
    pub async fn check_password(
        &self,
        user: &str,
        password: Password,
        access: &Access,
    ) -> Result<Principal, LoginError> {
        // Both credentials of `admin` come from one password, so the cheaper one decides.
        let candidate = self.candidate(user, (user == Principal::ADMIN).then_some(Scram::Sha256), access);
        // The permit moves to the pool, because the work continues there if the connection is dropped.
        let permit = self.checks.acquire().await;
        let checked = exec::spawn_blocking(move || {
            let began = Instant::now();
            let matched = candidate.credentials.iter().position(|credential| credential.matches(&password));
            if matched.is_none() {
                std::thread::sleep(began.elapsed() * REST_FACTOR);
            }
            drop(permit);
            candidate.conclude(matched)
        });
        checked.await.unwrap_or_else(|_| Err(failed(user, "the node is stopping")))
    }

    /// Also accepts the tokens of these issuers.
    #[must_use]
    pub fn with_issuers(self, issuers: impl IntoIterator<Item = Issuer>) -> Self {
        Logins { issuers: issuers.into_iter().collect(), ..self }
    }

    /// Returns the issuers, in the order in which they were given.
    pub fn issuers(&self) -> &[Issuer] {
        &self.issuers
    }

    /// Checks a token. If its key is unknown, this waits up to 3 s for the issuer's keys.
    pub async fn check_token(&self, token: &[u8], access: &Access) -> Result<Principal, LoginError> {
        token::verify(&self.issuers, token, access).await.map_err(LoginError::from)
    }

    /// Returns a user's credentials of the variant `scram`, or else those of the newest password.
    fn candidate(&self, name: &str, scram: Option<Scram>, access: &Access) -> Candidate {
        let (all, principal) = match access.users.get(name) {
            _ if name == Principal::ADMIN => (&self.admin[..], Ok(Principal::new(name, None))),
            Some(user) => (&user.credentials[..], Ok(Principal::new(name, Some(user.id)))),
            None => (&[][..], Err(UNKNOWN_USER)),
        };

        // Computed for known users too, so that both take the same time. Without a seed there are no users to hide.
        let seed = access.seed.as_ref().map_or(&[][..], Secret::expose);
        let decoy = Credential::decoy(scram.unwrap_or(Scram::Sha256), seed, name).expect("`new` has used the hashes");

        let superseded = access.users.get(name).and_then(|user| user.superseded);
        let is_wanted = |credential: &&Credential| match scram {
            Some(scram) => credential.scram() == scram,
            None => Some(credential.scram()) != superseded,
        };
        let credentials: Vec<_> = all.iter().filter(is_wanted).cloned().collect();
        let name = name.to_owned();
        if credentials.is_empty() {
            let reason = if scram.is_some() { NO_CREDENTIAL } else { NEWEST_DELETED };
            return Candidate { credentials: vec![decoy], name, principal: principal.and(Err(reason)) };
        }
        Candidate { credentials, name, principal }
    }
}

/// The server's side of one SASL exchange.
pub struct SaslServer {
    logins: Logins,
    state: State,
}

enum State {
    Started(Mechanism),
    /// The string is the nonce of the challenge.
    Challenged(Box<(ServerExchange, Candidate, String)>),
    Ended,
}

/// The server's answer to one message.
#[derive(Debug)]
pub struct Step {
    /// The bytes to send to the client.
    pub reply: Vec<u8>,
    /// Set once the client has logged in.
    pub principal: Option<Principal>,
}

impl SaslServer {
    /// Handles the client's next message. After an error or a login, every further message fails.
    pub async fn step(&mut self, message: &[u8], access: &Access) -> Result<Step, LoginError> {
        match std::mem::replace(&mut self.state, State::Ended) {
            State::Started(Mechanism::Plain) => {
                let (authorization_id, user) = crypto::plain_names(message).ok_or(MALFORMED)?;
                check_authorization_id(&authorization_id, &user)?;
                // The library would normalize the password, which the stored credential's was not.
                let password = Password::new(message.rsplit(|byte| *byte == 0).next().ok_or(MALFORMED)?);
                let principal = self.logins.check_password(&user, password, access).await?;
                Ok(Step { reply: Vec::new(), principal: Some(principal) })
            }
            State::Started(Mechanism::OauthBearer) => {
                let (authorization_id, token) = token::parse_sasl_message(message).ok_or(Defect::Malformed)?;
                let principal = self.logins.check_token(token.as_bytes(), access).await?;
                if !authorization_id.is_empty() && unescape(authorization_id).as_deref() != Some(principal.name()) {
                    return Err(Defect::OtherIdentity.into());
                }
                Ok(Step { reply: Vec::new(), principal: Some(principal) })
            }
            State::Started(Mechanism::Scram(scram)) => {
                let candidate = self.logins.candidate(&scram_user(message)?, Some(scram), access);
                let (exchange, reply) =
                    ServerExchange::start(candidate.credentials[0].clone(), message).ok_or(MALFORMED)?;
                let nonce = attributes(&reply).as_deref().and_then(nonce_of).ok_or(MALFORMED)?.to_owned();
                self.state = State::Challenged(Box::new((exchange, candidate, nonce)));
                Ok(Step { reply, principal: None })
            }
            State::Challenged(challenged) => {
                let (exchange, candidate, nonce) = *challenged;
                if repeats_nonce(&attributes(message).ok_or(MALFORMED)?, &nonce) {
                    return Err(failed(&candidate.name, REPEATED_NONCE));
                }
                let reply = exchange.finish(message);
                let principal = candidate.conclude(reply.is_some().then_some(0))?;
                Ok(Step { reply: reply.unwrap_or_default(), principal: Some(principal) })
            }
            State::Ended => Err(MALFORMED),
        }
    }
}

fn check_authorization_id(id: &str, user: &str) -> Result<(), LoginError> {
    if id.is_empty() || id == user { Ok(()) } else { Err(failed(user, OTHER_IDENTITY)) }
}

/// Splits a SCRAM message into its `key=value` attributes. Every message must pass this before the library gets it.
fn attributes(message: &[u8]) -> Option<Vec<(&str, &str)>> {
    let parts = str::from_utf8(message).ok()?.split(',');
    parts.map(|part| part.split_once('=').filter(|(key, _)| key.len() == 1)).collect()
}

fn nonce_of<'a>(attributes: &[(&str, &'a str)]) -> Option<&'a str> {
    attributes.iter().find(|(key, _)| *key == "r").map(|(_, nonce)| *nonce)
}

/// Returns true if the client has put something before the challenge's nonce. The library rejects that too, but the
/// log would then blame the password.
fn repeats_nonce(answer: &[(&str, &str)], nonce: &str) -> bool {
    nonce_of(answer).is_some_and(|sent| sent != nonce && sent.ends_with(nonce))
}

/// Returns the user that the client's first SCRAM message names.
fn scram_user(message: &[u8]) -> Result<String, LoginError> {
    let parts: Vec<&[u8]> = message.splitn(3, |byte| *byte == b',').collect();
    // No mechanism with channel binding is offered.
    let [b"n" | b"y", authorization, rest] = parts[..] else { return Err(MALFORMED) };
    let Some(&[("n", user), ("r", _), ..]) = attributes(rest).as_deref() else { return Err(MALFORMED) };
    let user = unescape(user).ok_or(MALFORMED)?;
    if !authorization.is_empty() {
        let Some(&[("a", id)]) = attributes(authorization).as_deref() else { return Err(MALFORMED) };
        check_authorization_id(&unescape(id).ok_or(MALFORMED)?, &user)?;
    }
    Ok(user)
}

/// Replaces `=2C` and `=3D` in a SCRAM name. Any other `=` is invalid.
fn unescape(name: &str) -> Option<String> {
    let mut parts = name.split('=');
    let mut plain = parts.next()?.to_owned();
    for part in parts {
        let (code, rest) = part.split_at_checked(2)?;
        plain.push(match code {
            "2C" => ',',
            "3D" => '=',
            _ => return None,
        });
        plain.push_str(rest);
    }
    Some(plain)
}

/// The client's side of one SCRAM exchange.
pub struct ScramClient(ClientExchange);

impl ScramClient {
    /// Returns the client and its first message.
    pub fn start(scram: Scram, user: &str, password: &Password) -> Result<(Self, Vec<u8>), SecurityError> {
        ClientExchange::start(scram, user, password).map(|(exchange, message)| (ScramClient(exchange), message))
    }

    /// Returns the answer to the server's first message.
    pub fn answer(&mut self, challenge: &[u8]) -> Result<Vec<u8>, SecurityError> {
        // The limit keeps a server from making this client hash for hours, or cheaply enough to guess the password.
        let is_sane = |count: &str| count.parse().is_ok_and(|count| Credential::ITERATIONS.contains(&count));
        let is_valid = matches!(attributes(challenge).as_deref(), Some([_, _, ("i", count), ..]) if is_sane(count));
        let answer = is_valid.then(|| self.0.step(challenge)).flatten();
        answer.ok_or_else(|| SecurityError::new("the server sent an invalid SCRAM challenge; check its address"))
    }

    /// Checks the server's last message, which proves that the server knows the user's credential.
    pub fn finish(mut self, outcome: &[u8]) -> Result<(), SecurityError> {
        let verified = attributes(outcome).and_then(|_| self.0.step(outcome)).map(drop);
        verified.ok_or_else(|| SecurityError::new("the server did not prove that it knows the user; check its address"))
    }
}
