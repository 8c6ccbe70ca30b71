//! `DescribeUserScramCredentials` and `AlterUserScramCredentials`.

use std::collections::BTreeMap;
use std::sync::Arc;

use walrus_broker::Broker;
use walrus_context::access::Session;
use walrus_security::access::{Access, Change};
use walrus_security::{Credential, Scram, SecurityError, check_user_name};
use walrus_server::connection::Close;
use walrus_server::kafka::errors::{ApiError, Code, code_and_message};
use walrus_server::kafka::handler::RequestContext;
use walrus_server::kafka::messages::access::{
    AlterUserScramCredentialsRequest, AlterUserScramCredentialsResponse, AlteredUser, CredentialInfo,
    DescribeUserScramCredentialsRequest, DescribeUserScramCredentialsResponse, DescribedUser, ScramCredentialUpsertion,
};

use super::{Entry, change_access, current_access};
use crate::requirement::Reject;

/// What a request does with one user.
#[derive(Default)]
struct Alteration<'a> {
    /// The mechanisms whose credentials it deletes.
    deletions: Vec<i8>,
    upsertions: Vec<ScramCredentialUpsertion<'a>>,
}

pub(crate) async fn describe_users<'a>(
    context: &'a RequestContext<'_>,
    request: DescribeUserScramCredentialsRequest<'a>,
) -> DescribeUserScramCredentialsResponse<'a> {
    let access = match current_access(context).await {
        Ok(access) => access,
        Err(error) => return request.reject(error),
    };
    let mut is_repeated = BTreeMap::new();
    for user in request.users.unwrap_or_default() {
        is_repeated.entry(user.name).and_modify(|is_repeated| *is_repeated = true).or_insert(false);
    }
    if is_repeated.is_empty() {
        is_repeated.extend(access.users.keys().map(|name| (name.as_str(), false)));
    }
    let results = is_repeated.into_iter().map(|(name, is_repeated)| describe(access, name, is_repeated)).collect();
    DescribeUserScramCredentialsResponse { results, ..Default::default() }
}

impl<'a> Reject<DescribeUserScramCredentialsResponse<'a>> for DescribeUserScramCredentialsRequest<'a> {
    fn reject(self, (error_code, text): ApiError) -> DescribeUserScramCredentialsResponse<'a> {
        DescribeUserScramCredentialsResponse { error_code, error_message: Some(text), ..Default::default() }
    }
}

/// Changes the credentials of each user atomically, together with [what follows](Access::with_consequences).
pub(crate) async fn alter_users<'a>(
    context: &RequestContext<'_>,
    request: AlterUserScramCredentialsRequest<'a>,
) -> Result<AlterUserScramCredentialsResponse<'a>, Close> {
    let access = match current_access(context).await {
        Ok(access) => access,
        Err(error) => return Ok(request.reject(error)),
    };
    let users = by_user(request);
    let is_confidential = context.port.is_confidential;
    let changes = users.iter().map(|(user, alteration)| parse(user, alteration, is_confidential));
    let entries = changes.map(|change| Ok(access.with_consequences(change?))).collect();
    // A task of its own finishes the changes and their audit even if the connection closes.
    let task = tokio::spawn(change_users(Arc::clone(&context.broker), context.session.clone(), entries));
    let results = task.await.map_err(|_| Close::Io)?;
    Ok(alteration_response(users.into_keys().zip(results)))
}

/// Applies the entries, and corrects for the requests that have changed the same users since they were made.
async fn change_users(broker: Arc<Broker>, session: Session, entries: Vec<Entry>) -> Vec<Result<(), ApiError>> {
    let mut results = change_access(Arc::clone(&broker), session.clone(), entries.clone()).await;
    let access = Arc::clone(&broker.context.metadata.access().borrow());
    for (entry, result) in entries.iter().zip(&mut results) {
        match entry.as_deref() {
            // Another request has deleted the outdated credential first.
            Ok([Change::SetCredentials { .. }, _]) if matches!(result, Err((Code::ResourceNotFound, _))) => {
                *result = Ok(());
            }
            // Another request has deleted the other credential, so neither expected to delete the user.
            Ok([Change::DeleteCredentials { user, .. }]) if result.is_ok() && !access.users.contains_key(user) => {
                let removal = vec![Ok(access.removal_of_rights(user))];
                *result = change_access(Arc::clone(&broker), session.clone(), removal).await.remove(0);
            }
            _ => {}
        }
    }
    results
}

impl<'a> Reject<AlterUserScramCredentialsResponse<'a>> for AlterUserScramCredentialsRequest<'a> {
    fn reject(self, error: ApiError) -> AlterUserScramCredentialsResponse<'a> {
        alteration_response(by_user(self).into_keys().zip(std::iter::repeat(Err(error))))
    }
}

fn alteration_response<'a>(
    results: impl Iterator<Item = (&'a str, Result<(), ApiError>)>,
) -> AlterUserScramCredentialsResponse<'a> {
    let results = results.map(|(user, result)| {
        let (error_code, error_message) = code_and_message(result);
        AlteredUser { user, error_code, error_message }
    });
    AlterUserScramCredentialsResponse { results: results.collect(), ..Default::default() }
}

fn describe<'a>(access: &Access, user: &'a str, is_repeated: bool) -> DescribedUser<'a> {
    let failed = |error_code, text| DescribedUser { user, error_code, error_message: Some(text), ..Default::default() };
    match access.users.get(user) {
        _ if is_repeated => failed(Code::DuplicateResource, "the request names this user twice"),
        None => failed(Code::ResourceNotFound, "the user does not exist"),
        Some(found) => {
            let infos = found.credentials.iter().map(|credential| CredentialInfo {
                mechanism: credential.scram().code(),
                iterations: credential.iterations() as i32,
            });
            DescribedUser { user, credential_infos: infos.collect(), ..Default::default() }
        }
    }
}

fn by_user(request: AlterUserScramCredentialsRequest<'_>) -> BTreeMap<&str, Alteration<'_>> {
    let mut users = BTreeMap::<_, Alteration<'_>>::new();
    for deletion in request.deletions {
        users.entry(deletion.name).or_default().deletions.push(deletion.mechanism);
    }
    for upsertion in request.upsertions {
        users.entry(upsertion.name).or_default().upsertions.push(upsertion);
    }
    users
}

fn parse(
    user: &str,
    Alteration { deletions, upsertions }: &Alteration<'_>,
    is_confidential: bool,
) -> Result<Change, ApiError> {
    let unacceptable = |error: SecurityError| (Code::UnacceptableCredential, error.to_string());
    check_user_name(user).map_err(unacceptable)?;
    let mut scrams = Vec::new();
    for code in deletions.iter().copied().chain(upsertions.iter().map(|upsertion| upsertion.mechanism)) {
        let Some(scram) = Scram::from_code(code) else {
            let text = "the SCRAM mechanism is unknown; use SCRAM-SHA-256 or SCRAM-SHA-512";
            return Err((Code::UnsupportedSaslMechanism, text.to_owned()));
        };
        if scrams.contains(&scram) || !deletions.is_empty() && !upsertions.is_empty() {
            let text = "one request can either set or delete a user's credentials, and each mechanism only once";
            return Err((Code::DuplicateResource, text.to_owned()));
        }
        scrams.push(scram);
    }
    if upsertions.is_empty() {
        return Ok(Change::DeleteCredentials { user: user.to_owned(), scrams });
    }
    if !is_confidential {
        let text = "the credential was sent without encryption; choose another password, and send it over TLS or to \
                    a loopback listener";
        return Err((Code::UnacceptableCredential, text.to_owned()));
    }
    let credentials = scrams.into_iter().zip(upsertions).map(|(scram, sent)| {
        Credential::from_salted_password(scram, sent.iterations.max(0) as u32, sent.salt, sent.salted_password)
    });
    let credentials = credentials.collect::<Result<_, _>>().map_err(unacceptable)?;
    Ok(Change::SetCredentials { user: user.to_owned(), credentials })
}
