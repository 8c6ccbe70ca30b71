//! The methods with which a [`Client`] works as a member of a share group.

use std::time::Duration;

use crate::client::{unexpected, wait_ms};
use crate::protocol::queue::OffsetList;
use crate::protocol::{Reply, Request};
use crate::{AckType, Client, ClientError, Delivery};

impl Client {
    /// Locks and returns up to `max_records` records that no other member of the share group holds. If there are none,
    /// waits up to `wait` for some. `topic` means all of its partitions, and `orders/3` means one.
    ///
    /// The connection is the member. Its records are delivered again unless [`Client::ack`] finishes them before their
    /// locks expire and before the connection ends. It ends when the client is dropped, after a connection error in any
    /// call, and when the client [moves to another node](crate::ClientConfig::addr).
    ///
    /// ```no_run
    /// use std::time::Duration;
    ///
    /// use walrus_client::{AckType, Client};
    ///
    /// let mut client = Client::connect("127.0.0.1:9091")?;
    /// for job in client.take("jobs", "workers", 10, Duration::from_secs(5))? {
    ///     println!("{}", String::from_utf8_lossy(&job.value));
    ///     client.ack("jobs", job.partition, "workers", AckType::Accept, [job.offset])?;
    /// }
    /// # Ok::<(), walrus_client::ClientError>(())
    /// ```
    ///
    /// # Errors
    /// Those of [`Client::call`], with the code `UnknownTopic`, `Corrupt`, or `BadRequest` if `group` is a consumer
    /// group or the connection uses too many groups. No error loses a record, so the call can be repeated. A reply that
    /// did not arrive still counts as a delivery of its records.
    pub fn take(
        &mut self,
        topic: &str,
        group: &str,
        max_records: u64,
        wait: Duration,
    ) -> Result<Vec<Delivery>, ClientError> {
        match self.call(&Request::Take { topic, group, max_records, wait_ms: wait_ms(wait) })? {
            Reply::Payload(payload) => {
                Delivery::parse_all(payload).map_err(|error| ClientError::not_walrus(self.addr(), error))
            }
            _ => Err(unexpected(self.addr(), "TAKE")),
        }
    }

    /// Acknowledges records of one partition that [`Client::take`] has returned, and returns once that is committed.
    /// It applies to all of the offsets or to none. Offsets that are already finished are ignored.
    ///
    /// # Errors
    /// Those of [`Client::call`], with the code `UnknownTopic`, or `InvalidRecordState` if this connection does not
    /// hold one of the records: its lock has expired, or the client has reconnected since it took it. `BadRequest` if
    /// there are no offsets.
    ///
    /// After `TimedOut`, `Closed`, `Io` or the code `Timeout`, the outcome is unknown, and repeating the call is
    /// harmless. A repeated `Accept` succeeds if the first one took effect, also after a reconnect. Any other type may
    /// fail with `InvalidRecordState` because the first one took effect.
    pub fn ack(
        &mut self,
        topic: &str,
        partition: u32,
        group: &str,
        ack_type: AckType,
        offsets: impl IntoIterator<Item = u64>,
    ) -> Result<(), ClientError> {
        let list = OffsetList::format(offsets);
        let offsets = OffsetList::parse(list.as_bytes()).map_err(|error| ClientError::BadRequest(error.to_string()))?;
        self.expect_ok(&Request::Ack { topic: &format!("{topic}/{partition}"), group, ack_type, offsets })
    }

    /// Returns a share group's members, settings, progress and locks, as the JSON form of
    /// [`ShareGroup`](crate::protocol::share_group::ShareGroup). Returns `None` if there is no such share group.
    ///
    /// # Errors
    /// Those of [`Client::call`].
    pub fn share_group(&mut self, group: &str) -> Result<Option<&str>, ClientError> {
        let invalid = unexpected(self.addr(), "SHARE-GROUP");
        match self.call(&Request::ShareGroup { group })? {
            Reply::Json(json) => std::str::from_utf8(json).map(Some).map_err(|_| invalid),
            Reply::Empty => Ok(None),
            _ => Err(invalid),
        }
    }
}
