//! Checks that the bucket is this cluster's, and that no copy of the cluster uses it.
//!
//! A cluster that is started from copied data directories has the original's id, and each would delete the other's
//! objects as unused. So the Raft leader commits a new token before each sweep, and then writes it to the folder
//! `owner`. A node that finds a recent token which its cluster has not committed writes the object `conflict`. That
//! stops both clusters, because neither can tell which one is the copy.
//!
//! Tokens are an hour apart, so a node that returns to a recent snapshot knows them all. Therefore each pass also
//! writes the cluster's count of passes to `owner` before its first object, and a count above the cluster's own is
//! foreign too. A cluster starts no pass while it sees one, so its own count never catches up.
//!
//! The tokens also expose a wrong endpoint or an unmounted directory. Writes would succeed there, but the cluster's
//! earlier tokens are missing.

use std::time::Duration;

use bytes::Bytes;
use walrus_bucket::{BucketError, CONFLICT, Folder};
use walrus_common::injected_bugs::{self, Bug};
use walrus_common::platform::random;
use walrus_context::error::{BrokerError, ErrorKind};
use walrus_metadata::state::{Command, Outcome, OwnerToken, OwnerTokens};
use walrus_partitions::Log;
use walrus_partitions::bucket_cache::{RemoteStorage, Status};

/// Timeout for each step of a check. A store that accepts connections but does not respond is reported after this time.
const STEP_TIMEOUT: Duration = Duration::from_secs(8);
/// How long a client's request waits for a probe of the store.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Precedes a count of passes in the name of an object.
const PASSES_PREFIX: &str = "passes-";

/// What the folder `owner` says about this cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    /// It has the current token.
    Current,
    /// The current token has yet to be written, and this is the right place for it.
    Unwritten,
    /// It has neither of the cluster's tokens.
    Missing,
    /// It has a token or a count of passes from another history of this cluster.
    Foreign,
    /// A node of either cluster has found such an object.
    Conflict,
}

/// Compares the `names` in the folder `owner` with the `tokens` that this cluster has committed.
///
/// The caller must list `names` before it reads `tokens`. In the other order, this cluster could commit and write a new
/// token in between, which would then look like the token of another cluster.
pub(super) fn judge(names: &[String], tokens: OwnerTokens) -> Verdict {
    let listed: Vec<OwnerToken> = names.iter().filter_map(|name| parse(name)).collect();
    let is_listed = |token: Option<OwnerToken>| token.is_some_and(|token| listed.contains(&token));
    let is_foreign = |token: &OwnerToken| {
        let is_recent = tokens.previous.is_none_or(|previous| token.sequence >= previous.sequence);
        is_recent && ![tokens.current, tokens.previous].contains(&Some(*token))
    };
    let has_foreign_token = listed.iter().any(is_foreign) && !injected_bugs::is_on(Bug::ForeignTokenIgnored);
    let has_foreign_pass = counts(names).any(|it| it > tokens.passes) && !injected_bugs::is_on(Bug::ForeignPassIgnored);

    if names.iter().any(|name| name == CONFLICT) {
        Verdict::Conflict
    } else if has_foreign_token || has_foreign_pass {
        Verdict::Foreign
    } else if is_listed(tokens.current) {
        Verdict::Current
    } else if tokens.previous.is_none() || is_listed(tokens.previous) {
        Verdict::Unwritten
    } else {
        Verdict::Missing
    }
}

fn name_of(token: OwnerToken) -> String {
    format!("{:010}-{:016x}", token.sequence, token.nonce)
}

fn parse(name: &str) -> Option<OwnerToken> {
    let (sequence, nonce) = name.split_once('-')?;
    Some(OwnerToken { sequence: sequence.parse().ok()?, nonce: u64::from_str_radix(nonce, 16).ok()? })
}

/// Returns the counts of passes among the `names` in the folder `owner`.
fn counts(names: &[String]) -> impl Iterator<Item = u64> {
    names.iter().filter_map(|name| name.strip_prefix(PASSES_PREFIX)?.parse().ok())
}

fn count_key(folder: &Folder, passes: u64) -> String {
    format!("{}/{PASSES_PREFIX}{passes:010}", folder.owner_folder())
}

/// Writes the cluster's count of passes to the bucket. A pass must do so after its claim and before its first object.
/// Any state of the cluster from before that claim then finds a count that it has not reached.
pub(super) async fn announce_pass(log: &Log, storage: &RemoteStorage) -> Result<(), BucketError> {
    let folder = storage.folder();
    let passes = log.context().metadata.view(|state| state.owner_tokens.passes);
    folder.objects().put(&count_key(folder, passes), Bytes::new()).await?;

    // Delete a count only once a higher one is there, so that the highest in the bucket never falls.
    let outdated = storage.update_status(|status| {
        let earlier = status.announced_passes;
        status.announced_passes = earlier.max(passes);
        (earlier != 0 && earlier != passes).then_some(earlier.min(passes))
    });
    if let Some(outdated) = outdated {
        // If this fails, the next sweep deletes it.
        let _ = in_time(folder.objects().delete(&count_key(folder, outdated))).await;
    }
    Ok(())
}

/// Returns true if this node may upload, evict and delete. Records the reason in the status if it may not.
pub(super) async fn check(log: &Log, storage: &RemoteStorage) -> bool {
    // Require a previous token. While the cluster has only its first token, which may not be written yet, `judge`
    // accepts a store without any token, and so cannot tell the right store from a wrong one.
    let found = inspect(log, storage).await;
    found.is_some_and(|found| found.tokens.previous.is_some() && storage.status().suitability == Some(true))
}

/// Returns this node's bucket if it is usable, so that an object which it lacks is really lost.
pub(super) async fn require_own_bucket(log: &Log) -> Result<&RemoteStorage, BrokerError> {
    match log.remote_storage() {
        Some(storage) if check(log, storage).await => Ok(storage),
        _ => Err(BrokerError::not_ready("this node cannot use remote storage; `cluster status` gives the reason")),
    }
}

/// The folder `owner`, if nothing is wrong with it.
struct Found {
    names: Vec<String>,
    tokens: OwnerTokens,
    has_current: bool,
}

async fn inspect(log: &Log, storage: &RemoteStorage) -> Option<Found> {
    let metadata = &log.context().metadata;
    let folder = storage.folder();
    let url = folder.url();
    let names = match in_time(folder.objects().list(&folder.owner_folder())).await {
        Ok(names) => names,
        Err(error) => return report(storage, unusable(storage, &error), false),
    };

    // The lack of a quorum is not a problem of the bucket.
    metadata.catch_up().await.ok()?;
    let tokens = metadata.view(|state| state.owner_tokens);
    let verdict = judge(&names, tokens);
    let own = tokens.current.map_or_default(name_of);

    match verdict {
        Verdict::Current | Verdict::Unwritten => {
            let has_current = verdict == Verdict::Current;
            if tokens.previous.is_some()
                && let Err(problem) = probe(storage).await
            {
                return report(storage, problem, false);
            }
            // Clear the reported problem only if the current token is in the bucket. A successful listing is not
            // enough, because the problem may be that writes fail.
            if has_current && storage.update_status(|status| status.problem.take()).is_some() {
                storage.update_status(|status| status.has_conflict = false);
                tracing::info!(%url, "remote storage is usable again");
            }
            Some(Found { names, tokens, has_current })
        }
        Verdict::Missing => {
            let problem = format!(
                "{url}/owner lacks this cluster's token, so it may be the wrong store; correct --remote-storage and \
                 the AWS_* variables, or, if the cluster's objects are there, create the empty object {url}/owner/{own}"
            );
            report(storage, problem, false)
        }
        Verdict::Foreign | Verdict::Conflict => {
            if verdict == Verdict::Foreign {
                // The next check tries again.
                let key = format!("{}/{CONFLICT}", folder.owner_folder());
                let _ = in_time(folder.objects().put(&key, Bytes::new())).await;
            }
            let problem = format!(
                "a copy of this cluster uses {url} too, or this cluster has returned to an earlier state; let only one \
                 of the two run, and restore what only the other has offloaded with `topic restore --remote`, because \
                 that is deleted afterwards; then delete the objects in {url}/owner and, to keep this cluster, create \
                 the empty object {url}/owner/{own}"
            );
            report(storage, problem, true)
        }
    }
}

/// Limits a step of a check. The checks run one after another, so a single request that hangs would otherwise hide an
/// outage for as long as the bucket's client keeps retrying it.
async fn in_time<T>(step: impl Future<Output = Result<T, BucketError>>) -> Result<T, BucketError> {
    let result = tokio::time::timeout(STEP_TIMEOUT, step).await;
    result.unwrap_or_else(|_| Err(BucketError::Unavailable("it does not respond".to_owned())))
}

/// Returns why nothing could be restored from this node's store. Finds that out now if the node has only just started.
pub async fn why_unsuitable(storage: &RemoteStorage) -> Option<String> {
    let Status { problem, suitability, .. } = storage.status();
    let problem = match (problem, suitability) {
        (None, None | Some(false)) => tokio::time::timeout(PROBE_TIMEOUT, probe(storage)).await.ok()?.err(),
        (problem, _) => problem,
    };
    problem.filter(|_| storage.status().suitability == Some(false))
}

/// Checks once per start that records could be read back from the store. Fails with the problem.
async fn probe(storage: &RemoteStorage) -> Result<(), String> {
    if storage.status().suitability == Some(true) {
        return Ok(());
    }
    let probed = in_time(storage.folder().probe()).await;
    let suitability = match probed {
        Ok(()) => Some(true),
        Err(BucketError::Invalid(_)) => Some(false),
        Err(_) => None,
    };
    storage.update_status(|status| status.suitability = suitability);
    probed.map_err(|error| match error {
        BucketError::Invalid(reason) => {
            format!("nothing could be restored from {}, because {reason}; use another store", storage.folder().url())
        }
        error => unusable(storage, &error),
    })
}

fn unusable(storage: &RemoteStorage, error: &BucketError) -> String {
    let url = storage.folder().url();
    format!("failed to use {url}: {error}; check that the bucket exists, and the endpoint and credentials in AWS_*")
}

/// Records a problem, and logs it unless the node has one of this kind already.
fn report(storage: &RemoteStorage, problem: String, has_conflict: bool) -> Option<Found> {
    storage.update_status(|status| {
        if status.problem.is_none() || status.has_conflict != has_conflict {
            tracing::error!(problem, "remote storage is unusable; nothing is offloaded, evicted or deleted");
        }
        status.problem = Some(problem);
        status.has_conflict = has_conflict;
    });
    None
}

/// Commits and writes a new token. Returns the keys of the outdated tokens and counts, or `None` if the folder is not
/// usable.
pub(super) async fn renew(log: &Log, storage: &RemoteStorage) -> Result<Option<Vec<String>>, BrokerError> {
    let Some(Found { names, mut tokens, has_current }) = inspect(log, storage).await else { return Ok(None) };
    let folder = storage.folder();
    let key_of = |token| format!("{}/{}", folder.owner_folder(), name_of(token));
    let write = async |token| {
        let written = folder.objects().put(&key_of(token), Bytes::new()).await;
        written.inspect_err(|error| _ = report(storage, unusable(storage, error), false))
    };
    // Write the current token before committing the next one. The metadata keeps only two tokens. If neither of them
    // were in the bucket, every node would conclude that it is using the wrong store.
    if let Some(current) = tokens.current.filter(|_| !has_current) {
        write(current).await?;
    }
    loop {
        let nonce = random::random_u64().map_err(|error| BrokerError::new(ErrorKind::Internal, error.to_string()))?;
        let token = OwnerToken { sequence: tokens.current.map_or(1, |current| current.sequence + 1), nonce };
        if log.context().metadata.propose(Command::RenewOwnerToken { token }).await? == Outcome::Stale {
            return Ok(None);
        }
        write(token).await?;
        tokens = OwnerTokens { current: Some(token), previous: tokens.current, ..tokens };
        let Some(previous) = tokens.previous else { continue };
        let outdated = names.iter().filter_map(|name| parse(name)).filter(|old| old.sequence < previous.sequence);
        let highest = counts(&names).max();
        let lower = counts(&names).filter(|passes| Some(*passes) < highest).map(|passes| count_key(folder, passes));
        return Ok(Some(outdated.map(key_of).chain(lower).collect()));
    }
}
