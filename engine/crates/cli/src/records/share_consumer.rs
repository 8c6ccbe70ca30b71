//! `walrus-cli consume --share`, a worker that accepts each record once it has written it to stdout.

use std::io::{self, Write};
use std::sync::atomic::Ordering;
use std::time::Duration;

use walrus_client::{AckType, Client, ClientError, Delivery, ErrorCode, Retry};
use walrus_common::records::kafka::RecordView;

use super::decoding::SchemaDecoder;
use super::printer::{Place, Printer};
use crate::failure::Failure;
use crate::output::{fsync_stdout, is_stdout_closed};
use crate::session::Session;

/// Maximum number of records that the command holds at a time. A slow pipe must take them before their locks expire.
const RECORDS_MAX: u64 = 100;
/// Interval at which `--follow` checks for Ctrl-C and a closed pipe, and retries during an outage.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(super) struct ShareConsumer<'a> {
    pub topic: &'a str,
    pub group: &'a str,
    pub records_max: Option<u64>,
    pub follow: bool,
    pub printer: Printer<'a>,
    pub schemas: Option<SchemaDecoder>,
}

impl ShareConsumer<'_> {
    pub(super) fn run(&mut self, session: &Session) -> Result<(), Failure> {
        // The shell's connection would stay a member, and keep its locks, after the command has ended.
        let mut client = Client::with_config(session.config.clone())?;
        let records_max = self.records_max.unwrap_or(u64::MAX);
        let mut printed = 0;
        let mut is_failing = false;
        while printed < records_max && !session.interrupted.load(Ordering::Relaxed) {
            if is_stdout_closed() {
                return Err(Failure::Output(io::ErrorKind::BrokenPipe.into()));
            }
            let wait = if self.follow { POLL_INTERVAL } else { Duration::ZERO };
            let result = match client.take(self.topic, self.group, RECORDS_MAX.min(records_max - printed), wait) {
                Ok(records) if records.is_empty() && !self.follow => break,
                Ok(records) => {
                    self.print(&records)?;
                    printed += records.len() as u64;
                    self.accept(session, &mut client, &records)
                }
                Err(error) => Err(error),
            };
            match result {
                Ok(()) => is_failing = false,
                Err(error) if self.follow && printed < records_max && error.retry() != Retry::FailsAgain => {
                    if !std::mem::replace(&mut is_failing, true) {
                        session.output.note(&format!("{error}; trying again"));
                    }
                    std::thread::sleep(POLL_INTERVAL);
                }
                Err(error) => return Err(error.into()),
            }
        }
        if printed == 0 && !self.follow {
            session.output.note("no record is available; `group describe` shows the group's offsets and locks");
        }
        Ok(())
    }

    fn print(&mut self, deliveries: &[Delivery]) -> io::Result<()> {
        let mut stdout = io::BufWriter::new(io::stdout().lock());
        let mut out = Vec::new();
        for delivery in deliveries {
            let place =
                Place { topic: self.topic, partition: delivery.partition as i32, offset: delivery.offset as i64 };
            let record = RecordView { value: Some(&delivery.value), ..RecordView::default() };
            let decoded = self.schemas.as_mut().map_or_default(|schemas| schemas.decode(place, &record));
            out.clear();
            self.printer.print_delivery(&mut out, place, delivery, &record, &decoded)?;
            stdout.write_all(&out)?;
        }
        stdout.flush()?;
        fsync_stdout()
    }

    fn accept(&self, session: &Session, client: &mut Client, records: &[Delivery]) -> Result<(), ClientError> {
        for run in records.chunk_by(|a, b| a.partition == b.partition) {
            match client.ack(self.topic, run[0].partition, self.group, AckType::Accept, run.iter().map(|it| it.offset))
            {
                Err(error) if error.code() == Some(ErrorCode::InvalidRecordState) => session.output.note(
                    "printed records have lost their locks, and may come again; see share.record.lock.duration.ms",
                ),
                result => result?,
            }
        }
        Ok(())
    }
}
