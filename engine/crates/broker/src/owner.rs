//! Changes the owner of a topic, and watches the storage that each owner's topics take.

use std::sync::Arc;
use std::time::Duration;

use walrus_context::error::{BrokerError, ErrorKind};
use walrus_metadata::state::{OWNER, TopicConfig};
use walrus_security::Principal;

use super::Broker;
use super::settings::{self, Change, Operation};

/// The longest name that an ACL or a quota can have.
const NAME_BYTES_MAX: usize = 1024;
/// Minimum time between two comparisons with the quotas, each of which visits all owners.
const STORAGE_INTERVAL: Duration = Duration::from_millis(200);

/// Like [`settings::alter`], but also accepts [`OWNER`]. The owner is kept apart from the ordinary settings, so that
/// tools that copy or replace all settings of a topic neither see nor reset it. The new owner's limits are not checked.
pub(crate) fn alter(
    broker: &Broker,
    mut config: TopicConfig,
    changes: &[Change<'_>],
) -> Result<TopicConfig, BrokerError> {
    let (owners, others): (Vec<Change<'_>>, Vec<Change<'_>>) = changes.iter().copied().partition(|it| it.name == OWNER);
    let invalid = |text: &str| BrokerError::new(ErrorKind::InvalidConfig, format!("{OWNER}: {text}"));
    let is_name = |name: &str| (1..=NAME_BYTES_MAX).contains(&name.len()) && !name.contains(char::is_control);
    for change in owners {
        config.owner = match (change.operation, change.value) {
            (Operation::Delete, _) | (Operation::Set, Some(Principal::ADMIN)) => None,
            _ if broker.security.is_none() => {
                return Err(invalid("this cluster has no users; start its nodes with --security-dir"));
            }
            (Operation::Set, Some(name)) if is_name(name) => Some(name.to_owned()),
            _ => return Err(invalid("set it to a user's name of 1 to 1024 bytes without control characters")),
        };
    }
    settings::alter(config, &others, &broker.setting_defaults())
}

/// Enforces `max_storage_bytes` in secure mode, until the node stops.
pub async fn watch_storage(broker: Arc<Broker>) {
    let mut applied = broker.context.metadata.applied();
    applied.mark_changed();
    let watching = async {
        while broker.security.is_some() && applied.changed().await.is_ok() {
            broker.context.owners.update_storage();
            tokio::time::sleep(STORAGE_INTERVAL).await;
        }
    };
    tokio::select! {
        biased;
        () = broker.context.shutdown.stopped() => {}
        () = watching => {}
    }
}
