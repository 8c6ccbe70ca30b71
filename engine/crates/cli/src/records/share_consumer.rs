//! `walrus-cli consume --share`, a worker that accepts each record once the reader of its output has taken it.

use std::io::{self, Write};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use walrus_client::protocol::share_group::SharePartition;
use walrus_client::{AckType, Client, ClientError, Delivery, ErrorCode, Retry};
use walrus_common::records::kafka::RecordView;

use super::decoding::SchemaDecoder;
use super::printer::{Place, Printer};
use crate::admin::parse_reply;
use crate::failure::Failure;
use crate::output::pipe::Pipe;
use crate::output::{count, fsync_stdout, is_stdout_closed};
use crate::session::Session;

/// Maximum number of records that the command holds at a time.
const RECORDS_MAX: u64 = 100;
/// Interval at which the command checks for Ctrl-C and a closed pipe, renews its locks, and retries during an outage.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A pipe whose reader takes longer than this for the records of a `TAKE` gets fewer at a time. Other workers can then
/// have the rest, and few are repeated if the reader dies.
const SLOW_READER: Duration = Duration::from_millis(100);

pub(super) struct ShareConsumer<'a> {
    pub topic: &'a str,
    pub group: &'a str,
    pub records_max: Option<u64>,
    pub follow: bool,
    pub printer: Printer<'a>,
    pub schemas: Option<SchemaDecoder>,
}

/// The state of one run.
struct Worker<'a> {
    session: &'a Session,
    client: Client,
    pipe: Option<Pipe>,
    printed: u64,
    /// The number of records for the next `TAKE`.
    batch: u64,
    /// The last `TAKE` has found nothing, although records are waiting.
    is_waiting: bool,
    /// A request has failed, so a former connection of this command may still hold locks.
    has_failed: bool,
}

impl ShareConsumer<'_> {
    pub(super) fn run(&mut self, session: &Session) -> Result<(), Failure> {
        // The shell's connection would stay a member, and keep its locks, after the command has ended.
        let client = Client::with_config(session.config.clone())?;
        let pipe = Pipe::of_stdout()?;
        let batch = if pipe.is_some() { 1 } else { RECORDS_MAX };
        let mut worker = Worker { session, client, pipe, printed: 0, batch, is_waiting: false, has_failed: false };

        let records_max = self.records_max.unwrap_or(u64::MAX);
        let mut failing_since = None;
        while worker.printed < records_max && !session.interrupted.load(Ordering::Relaxed) {
            if is_stdout_closed() {
                return Err(Failure::Output(io::ErrorKind::BrokenPipe.into()));
            }
            let left = records_max - worker.printed;
            match self.step(&mut worker, left) {
                Ok(true) => failing_since = None,
                Ok(false) => break,
                Err(failure) if is_temporary(&failure) && worker.printed < records_max => {
                    if failing_since.is_none() {
                        session.output.note(&format!("{failure}; trying again"));
                    }
                    let elapsed = failing_since.get_or_insert_with(Instant::now).elapsed();
                    if !self.follow && elapsed >= session.config.request_timeout {
                        return Err(failure);
                    }
                    worker.has_failed |= matches!(failure, Failure::Client(_));
                    std::thread::sleep(POLL_INTERVAL);
                }
                Err(Failure::Output(error)) if error.kind() == io::ErrorKind::Interrupted => break,
                Err(failure) => return Err(failure),
            }
        }
        if worker.printed == 0 && !self.follow {
            session.output.note("no record is available; `group describe` shows the group's offsets and locks");
        }
        Ok(())
    }

    /// Takes, prints and accepts up to `left` records. Returns false if the command has done its work.
    fn step(&mut self, worker: &mut Worker<'_>, left: u64) -> Result<bool, Failure> {
        let wait = if self.follow || worker.is_waiting { POLL_INTERVAL } else { Duration::ZERO };
        let records = worker.client.take(self.topic, self.group, worker.batch.min(left), wait)?;
        if records.is_empty() {
            return if self.follow { Ok(true) } else { self.should_wait(worker) };
        }

        let started = Instant::now();
        let mut taken = 0;
        let printed = self.print(worker, &records, &mut taken);
        if worker.pipe.is_some() {
            worker.batch = if started.elapsed() > SLOW_READER { 1 } else { (worker.batch * 2).min(RECORDS_MAX) };
        }
        worker.is_waiting = false;
        let accepted = self.accept(worker, &records[..taken]);
        printed?;
        accepted?;
        Ok(true)
    }

    /// Returns true if the topic has unfinished records that no member holds, such as those in a backoff.
    fn should_wait(&self, worker: &mut Worker<'_>) -> Result<bool, Failure> {
        #[derive(serde::Deserialize)]
        struct Group {
            partitions: Vec<SharePartition>,
        }

        let Some(reply) = worker.client.share_group(self.group)? else { return Ok(false) };
        let group: Group = parse_reply(reply)?;
        let mut waiting = 0;
        for partition in group.partitions.iter().filter(|it| it.topic == self.topic) {
            let lag = partition.lag.ok_or_else(|| Failure::NoLag { topic: self.topic.into() })?;
            let orphans = partition.locks.iter().filter(|lock| lock.member.is_none());
            let orphans: u64 = orphans.map(|lock| lock.last_offset - lock.first_offset + 1).sum();
            let held = if worker.has_failed { 0 } else { partition.unfinished.locked.saturating_sub(orphans) };
            waiting += lag.saturating_sub(held + partition.unfinished.dead);
        }

        if waiting > 0 && !std::mem::replace(&mut worker.is_waiting, true) {
            let records = count(waiting, "unfinished record");
            worker.session.output.note(&format!("waiting for {records} that cannot be delivered yet"));
        }
        Ok(waiting > 0)
    }

    /// Prints the records, and counts in `taken` those that the reader is known to have.
    fn print(&mut self, worker: &mut Worker<'_>, deliveries: &[Delivery], taken: &mut usize) -> io::Result<()> {
        let mut stdout = io::BufWriter::new(io::stdout().lock());
        let mut out = Vec::new();
        let mut renewed = Instant::now();
        for (index, delivery) in deliveries.iter().enumerate() {
            let place =
                Place { topic: self.topic, partition: delivery.partition as i32, offset: delivery.offset as i64 };
            let record = RecordView { value: Some(&delivery.value), ..RecordView::default() };
            let decoded = self.schemas.as_mut().map_or_default(|schemas| schemas.decode(place, &record));
            out.clear();
            self.printer.print_delivery(&mut out, place, delivery, &record, &decoded)?;
            stdout.write_all(&out)?;
            worker.printed += 1;

            let Some(pipe) = &worker.pipe else { continue };
            if Pipe::goes_alone(worker.printed) || index + 1 == deliveries.len() {
                stdout.flush()?;
                pipe.wait_until_taken(&worker.session.interrupted, || {
                    if renewed.elapsed() >= POLL_INTERVAL {
                        renewed = Instant::now();
                        // If this fails, the records may be delivered twice, which accepting them reports.
                        let _ = self.acknowledge(&mut worker.client, AckType::Renew, deliveries);
                    }
                })?;
                *taken = index + 1;
            }
        }
        stdout.flush()?;
        fsync_stdout()?;
        *taken = deliveries.len();
        Ok(())
    }

    fn accept(&self, worker: &mut Worker<'_>, records: &[Delivery]) -> Result<(), ClientError> {
        if !self.acknowledge(&mut worker.client, AckType::Accept, records)? {
            let text = "printed records have lost their locks, and may come again; see share.record.lock.duration.ms";
            worker.session.output.note(text);
        }
        Ok(())
    }

    /// Returns false if the connection no longer holds some of the records.
    fn acknowledge(&self, client: &mut Client, kind: AckType, records: &[Delivery]) -> Result<bool, ClientError> {
        let mut holds_all = true;
        for run in records.chunk_by(|a, b| a.partition == b.partition) {
            match client.ack(self.topic, run[0].partition, self.group, kind, run.iter().map(|it| it.offset)) {
                Err(error) if error.code() == Some(ErrorCode::InvalidRecordState) => holds_all = false,
                result => result?,
            }
        }
        Ok(holds_all)
    }
}

fn is_temporary(failure: &Failure) -> bool {
    match failure {
        Failure::Client(error) => error.retry() != Retry::FailsAgain,
        other => matches!(other, Failure::NoLag { .. }),
    }
}
