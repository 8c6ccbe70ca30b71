//! `walrus-cli user`. The doc comments on the clap types are the `--help` text.

use std::collections::BTreeMap;
use std::path::PathBuf;

use bytes::Bytes;
use clap::Subcommand;
use kafka_protocol::messages::alter_user_scram_credentials_request::{
    ScramCredentialDeletion, ScramCredentialUpsertion,
};
use kafka_protocol::messages::{AlterUserScramCredentialsRequest, DescribeUserScramCredentialsRequest};
use serde_json::{Value, json};
use walrus_common::collections::CollectOrdered;
use walrus_security::{Credential, Password, Scram, check_user_name};

use super::credentials::ask_password;
use super::{bare_name, usage};
use crate::failure::Failure;
use crate::kafka::{Cluster, KafkaError, To, check, text};
use crate::output::table::{self, Table};
use crate::session::Session;

#[derive(Debug, Subcommand)]
pub(crate) enum UserCommand {
    /// List the users, except admin
    List,
    /// Create a user, who may do nothing until an ACL allows it
    Create(PasswordArgs),
    /// Change a user's password, and close the connections that used the old one
    Password(PasswordArgs),
    /// Delete a user with its quotas and the ACLs that allow it something, and close its connections
    Delete {
        /// Name of the user
        name: String,
    },
}

#[derive(Debug, clap::Args)]
pub(crate) struct PasswordArgs {
    /// Name of the user
    name: String,
    /// File that holds the new password; without it, the password is asked for on the terminal
    #[arg(long, value_name = "FILE")]
    new_password_file: Option<PathBuf>,
}

impl UserCommand {
    pub(crate) fn run(&self, session: &Session) -> Result<(), Failure> {
        match self {
            UserCommand::List => list(session),
            UserCommand::Create(args) => args.set(session, true),
            UserCommand::Password(args) => args.set(session, false),
            UserCommand::Delete { name } => delete(session, bare_name(name)),
        }
    }
}

/// Returns the mechanisms of each user.
pub(crate) fn load(cluster: &mut Cluster) -> Result<BTreeMap<String, Vec<Scram>>, KafkaError> {
    cluster.retry(|cluster| {
        let response = cluster.call(To::Any, &DescribeUserScramCredentialsRequest::default().with_users(None))?;
        check(response.error_code, response.error_message.as_deref())?;
        let users = response.results.iter().map(|user| {
            let mechanisms = user.credential_infos.iter().filter_map(|info| Scram::from_code(info.mechanism));
            (user.user.to_string(), mechanisms.collect())
        });
        Ok(users.collect_ordered())
    })
}

/// Changes both mechanisms of a user atomically.
fn alter(cluster: &mut Cluster, request: &AlterUserScramCredentialsRequest) -> Result<(), KafkaError> {
    cluster.call(To::Any, request)?.results.iter().try_for_each(|it| check(it.error_code, it.error_message.as_deref()))
}

fn no_user(name: &str) -> Failure {
    Failure::Refused(format!("user `{name}` does not exist; `user list` lists the users"))
}

fn list(session: &Session) -> Result<(), Failure> {
    let users = load(&mut Cluster::connect(&session.config)?)?;
    let names = |mechanisms: &[Scram]| mechanisms.iter().map(|scram| scram.name()).collect::<Vec<_>>();
    if session.output.is_json() {
        let rows = users.iter().map(|(user, mechanisms)| json!({ "user": user, "mechanisms": names(mechanisms) }));
        return Ok(session.output.json(&rows.collect::<Value>())?);
    }
    if users.is_empty() {
        session.output.note("no users have been created; in secure mode, `user create <name>` creates one");
        return Ok(());
    }
    let mut table = Table::new(&["USER", "MECHANISMS"]);
    for (user, mechanisms) in users {
        table.row(&[user, table::list(names(&mechanisms))]);
    }
    Ok(table.print(&session.output)?)
}

impl PasswordArgs {
    /// Sets the password for both mechanisms, so that no old password remains valid for one of them.
    fn set(&self, session: &Session, is_new: bool) -> Result<(), Failure> {
        let name = bare_name(&self.name);
        check_user_name(name).map_err(usage)?;
        let mut cluster = Cluster::connect(&session.config)?;
        match (load(&mut cluster)?.contains_key(name), is_new) {
            (true, true) => {
                return Err(Failure::Refused(format!("user `{name}` already exists; `user password` changes it")));
            }
            (false, false) => return Err(no_user(name)),
            _ => {}
        }
        let password = self.new_password(name)?;
        let mut request = AlterUserScramCredentialsRequest::default();
        for scram in Scram::ALL {
            let (salt, salted) = scram.salt_password(&password, Credential::DEFAULT_ITERATIONS)?;
            let upsertion = ScramCredentialUpsertion::default()
                .with_name(text(name))
                .with_mechanism(scram.code())
                .with_iterations(Credential::DEFAULT_ITERATIONS as i32)
                .with_salt(salt.into())
                .with_salted_password(Bytes::copy_from_slice(salted.expose()));
            request.upsertions.push(upsertion);
        }
        alter(&mut cluster, &request)?;
        let message = if is_new {
            format!("created `{name}`; grant access with `acl add --user {name}`")
        } else {
            format!("changed the password of `{name}`, and closed the connections that used the old one")
        };
        Ok(session.output.done(json!({ "user": name }), &message)?)
    }

    fn new_password(&self, name: &str) -> Result<Password, Failure> {
        let password = if let Some(path) = &self.new_password_file {
            Password::read(path)?
        } else {
            let ask = |prompt: &str| ask_password(prompt, "--new-password-file");
            let typed = ask(&format!("New password of {name}: "))?;
            if typed != ask("Repeat it: ")? {
                return Err(Failure::Usage("the passwords differ; nothing was changed".into()));
            }
            typed
        };
        if password.expose().len() > 1024 || !password.expose().iter().all(|byte| (b' '..=b'~').contains(byte)) {
            let text = "use a password of at most 1024 printable ASCII characters; clients disagree on other ones";
            return Err(Failure::Usage(text.into()));
        }
        Ok(password)
    }
}

fn delete(session: &Session, name: &str) -> Result<(), Failure> {
    check_user_name(name).map_err(usage)?;
    let mut cluster = Cluster::connect(&session.config)?;
    let mechanisms = load(&mut cluster)?.remove(name).ok_or_else(|| no_user(name))?;
    session.confirm(&format!("Delete the user `{name}`, its quotas and the ACLs that allow it something?"))?;
    let deletion = |scram: Scram| ScramCredentialDeletion::default().with_name(text(name)).with_mechanism(scram.code());
    let deletions = mechanisms.into_iter().map(deletion).collect();
    alter(&mut cluster, &AlterUserScramCredentialsRequest::default().with_deletions(deletions))?;
    let message = format!("deleted `{name}`, its quotas and the ACLs that allowed it something");
    Ok(session.output.done(json!({ "user": name }), &message)?)
}
