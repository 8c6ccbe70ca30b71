//! Backs up and restores the users, ACLs and quotas.
//!
//! A restore only adds. Unless the operator agrees, it does so only in a new cluster: anywhere else, what is missing may
//! have been revoked, and an ACL may go to another user of the same name.

use std::collections::{BTreeMap, BTreeSet};

use kafka_protocol::ResponseError;
use walrus_common::collections::CollectOrdered;
use walrus_security::access::Change;

use super::manifest::Manifest;
use crate::failure::Failure;
use crate::kafka::mirror_messages::{ExportAccessRequest, ImportAccessRequest};
use crate::kafka::{Cluster, KafkaError, To, check};
use crate::output::count;
use crate::output::table::cell;
use crate::session::Session;

/// Maximum number of changes in a request, which must fit into the broker's frame.
const CHANGES_PER_REQUEST: usize = 500;
/// Maximum number of users that a message names.
const NAMED_MAX: usize = 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum AccessChoice {
    /// Add the users, ACLs and quotas that the cluster lacks, and keep those that it has.
    Add,
    /// Restore no users, ACLs or quotas.
    Skip,
}

/// What a cluster says when it is asked for its users, ACLs and quotas.
pub(super) enum Export {
    Changes(Vec<Change>),
    /// The cluster is in open mode.
    Open,
    /// With the reason.
    Unavailable(&'static str),
}

/// Returns true if the command connects as it would to a cluster in secure mode.
pub(super) fn has_login(session: &Session) -> bool {
    let config = &session.config;
    config.tls.is_some() || config.login.is_some() || config.token.is_some()
}

pub(super) fn export(session: &Session, cluster: &mut Cluster) -> Result<Export, Failure> {
    if !cluster.supports::<ExportAccessRequest>(0) {
        return Ok(if has_login(session) {
            Export::Unavailable("the nodes need a newer release for that")
        } else {
            Export::Open
        });
    }
    let exported = cluster.retry(|cluster| {
        let response = cluster.call(To::Any, &ExportAccessRequest {})?;
        check(response.error_code, Some(&response.error_message)).map(|()| response.changes)
    });
    match exported {
        Ok(json) => serde_json::from_slice(&json).map(Export::Changes).map_err(|_| {
            Failure::Refused(
                "failed to parse the users, ACLs and quotas; use a walrus-cli of the broker's release".into(),
            )
        }),
        Err(error) => match error.code() {
            Some(ResponseError::SecurityDisabled) => Ok(Export::Open),
            Some(ResponseError::ClusterAuthorizationFailed) => Ok(Export::Unavailable("that takes All on the cluster")),
            Some(ResponseError::UnacceptableCredential) => Ok(Export::Unavailable("that takes TLS")),
            _ => Err(error.into()),
        },
    }
}

/// How the users, ACLs and quotas of a backup differ from those of a cluster.
#[derive(Debug, Default)]
pub(super) struct Difference {
    missing: Vec<Change>,
    /// The users that exist with another password.
    other_users: BTreeSet<String>,
    /// The number of quotas that exist with another limit.
    other_quotas: u64,
}

impl Difference {
    /// Fails if something is missing that the cluster cannot take, or takes only with the operator's `choice`.
    pub(super) fn plan(
        session: &Session,
        cluster: &mut Cluster,
        manifest: &Manifest,
        choice: Option<AccessChoice>,
    ) -> Result<Self, Failure> {
        let refusal = |reason: &str| {
            let saved = summary(&manifest.access);
            Failure::Refused(format!(
                "the backup's {saved} cannot be restored: {reason}; to go on, add `--access skip`"
            ))
        };
        let present = match export(session, cluster)? {
            Export::Changes(present) => present,
            Export::Open => return Err(refusal("this cluster has no logins, so everyone could read the records")),
            Export::Unavailable(reason) => return Err(refusal(reason)),
        };

        let difference = Difference::between(&manifest.access, &present);
        let cluster_id = cluster.metadata(Some(&[]))?.cluster_id.unwrap_or_default();
        let is_new = present.is_empty() && cluster_id.as_str() != manifest.cluster_id;
        if difference.missing.is_empty() || is_new || choice == Some(AccessChoice::Add) {
            return Ok(difference);
        }
        Err(Failure::Refused(format!(
            "this cluster is not new, and lacks {} of the backup, which may have been revoked. {}Add `--access add` to \
             restore those, or `--access skip` to leave them out",
            summary(&difference.missing),
            difference.conflicts().map_or_default(|text| format!("It keeps {text}. "))
        )))
    }

    fn between(saved: &[Change], present: &[Change]) -> Self {
        let mut users = BTreeMap::<&str, Vec<_>>::new();
        let mut acls = BTreeSet::new();
        let mut quotas = BTreeMap::new();
        for change in present {
            match change {
                Change::SetCredentials { user, credentials } => users.entry(user).or_default().extend(credentials),
                Change::CreateAcl(acl) => drop(acls.insert(acl)),
                Change::SetQuota { entity, kind, rate } => drop(quotas.insert((entity, kind), rate)),
                Change::DeleteCredentials { .. } | Change::DeleteAcl(_) => {}
            }
        }

        let mut difference = Difference::default();
        for change in saved {
            let is_present = match change {
                Change::SetCredentials { user, credentials } => {
                    let found = users.get(user.as_str());
                    if found.is_some_and(|found| !credentials.iter().all(|it| found.contains(&it))) {
                        difference.other_users.insert(user.clone());
                    }
                    found.is_some()
                }
                Change::CreateAcl(acl) => acls.contains(acl),
                Change::SetQuota { entity, kind, rate } => {
                    let found = quotas.get(&(entity, kind));
                    difference.other_quotas += u64::from(found.is_some_and(|found| *found != rate));
                    found.is_some()
                }
                Change::DeleteCredentials { .. } | Change::DeleteAcl(_) => true,
            };
            if !is_present {
                difference.missing.push(change.clone());
            }
        }
        difference
    }

    fn conflicts(&self) -> Option<String> {
        let mut parts = Vec::new();
        if !self.other_users.is_empty() {
            let users = count(self.other_users.len() as u64, "user");
            parts.push(format!("its own password for {users} ({})", name_some(self.other_users.iter())));
        }
        if self.other_quotas > 0 {
            parts.push(format!("its own limit for {}", count(self.other_quotas, "quota")));
        }
        (!parts.is_empty()).then(|| parts.join(", and "))
    }

    /// Adds what is missing, in the order of the export.
    pub(super) fn restore(&self, session: &Session, cluster: &mut Cluster) -> Result<(), Failure> {
        for changes in self.missing.chunks(CHANGES_PER_REQUEST) {
            let request =
                ImportAccessRequest { changes: serde_json::to_vec(changes).expect("changes are JSON").into() };
            let imported: Result<(), KafkaError> = cluster.retry(|cluster| {
                let response = cluster.call(To::Any, &request)?;
                check(response.error_code, Some(&response.error_message))
            });
            imported.map_err(|error| {
                Failure::Refused(format!("{error}. No topic was restored; run the command again with `--access add`"))
            })?;
        }
        if !self.missing.is_empty() {
            session.output.note(&format!("restored {}", summary(&self.missing)));
        }
        if let Some(text) = self.conflicts() {
            session.output.note(&format!("warning: the cluster keeps {text}"));
        }
        Ok(())
    }
}

/// Counts the users, ACLs and quotas that `changes` create.
pub(super) fn summary(changes: &[Change]) -> String {
    let users = changes.iter().filter_map(|change| match change {
        Change::SetCredentials { user, .. } => Some(user),
        _ => None,
    });
    let users: BTreeSet<&String> = users.collect_ordered();
    let names = if users.is_empty() { String::new() } else { format!(" ({})", name_some(users.iter().copied())) };
    let acls = changes.iter().filter(|it| matches!(it, Change::CreateAcl(_))).count() as u64;
    let quotas = changes.iter().filter(|it| matches!(it, Change::SetQuota { .. })).count() as u64;
    format!("{}{names}, {} and {}", count(users.len() as u64, "user"), count(acls, "ACL"), count(quotas, "quota"))
}

fn name_some<'a>(names: impl ExactSizeIterator<Item = &'a String>) -> String {
    let rest = if names.len() > NAMED_MAX { ", ..." } else { "" };
    cell(&names.take(NAMED_MAX).map(String::as_str).collect::<Vec<_>>().join(", ")) + rest
}
