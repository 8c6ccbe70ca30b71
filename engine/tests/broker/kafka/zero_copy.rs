//! Replies that are sent from segment files, in both protocols.

use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use kafka_protocol::messages::FetchRequest;
use kafka_protocol::records::Compression;
use walrus_testkit::eventually;
use walrus_testkit::frames::batch;
use walrus_testkit::process::Broker;
use walrus_testkit::text::{RawClient, parse_fetched};

use super::client::{Client, fetch_request, records};

/// Together more than the socket buffers hold, so that a reply with all of them blocks.
const RECORDS: usize = 28;
const RECORD_BYTES: usize = 250_000;

/// A broker process whose topic `kafka` has record batches, and whose topic `text` has the same values as plain
/// records.
struct Fixture {
    broker: Broker,
    values: Vec<Vec<u8>>,
    dir: tempfile::TempDir,
}

impl Fixture {
    fn start() -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        let broker = Broker::start_in(dir.path(), &["--frame-timeout-ms", "3600000", "--max-frame-bytes", "16777216"]);
        let period: Vec<u8> = (0..RECORD_BYTES + RECORDS).map(|at| (at + at / 251) as u8).collect();
        // A small record among the large ones is copied.
        let value = |at: usize| period[at..at + if at == 9 { 10 } else { RECORD_BYTES }].to_vec();
        let fixture = Fixture { broker, values: (0..RECORDS).map(value).collect(), dir };
        let (mut text, mut kafka) = (fixture.connect().raw, fixture.connect());
        ["kafka", "text"].iter().for_each(|topic| assert_eq!(text.call(format!("REGISTER {topic}")), "OK"));
        for value in &fixture.values {
            assert_eq!(kafka.produce("kafka", batch(&[value], Compression::None)).error_code, 0);
            assert_eq!(text.call([b"PUT text ", &value[..]].concat()), "OK");
        }
        fixture
    }

    fn connect(&self) -> Client {
        Client::over(RawClient::connect(self.broker.address))
    }

    /// Requests all records in each protocol, and returns once the replies have started.
    fn request(&self) -> [Client; 2] {
        let mut request = fetch_request("kafka", 0, 0).with_max_bytes(8 << 20);
        request.topics[0].partitions[0].partition_max_bytes = 8 << 20;
        let mut clients = [self.connect(), self.connect()];
        for client in &clients {
            socket2::SockRef::from(&client.raw.stream).set_recv_buffer_size(128 << 10).expect("the size can be set");
        }
        clients[0].send(&request, 11);
        clients[1].raw.send(format!("FETCH text 0 1000 {}", 8 << 20));
        clients.iter().for_each(|client| assert_eq!(client.raw.stream.peek(&mut [0]).expect("the reply starts"), 1));
        clients
    }

    /// Asserts that both replies have exactly the first `count` records.
    fn expect(&self, [mut kafka, mut text]: [Client; 2], count: usize) {
        let found = records(&kafka.receive::<FetchRequest>(11).responses[0].partitions[0]);
        let expected = self.values[..count].iter().map(Vec::as_slice);
        assert!(found.into_iter().map(|record| record.value.expect("a value")).eq(expected));
        assert!(parse_fetched(&text.raw.receive()).1 == self.values[..count]);
    }

    fn segment_files(&self) -> Vec<File> {
        let paths = fs::read_dir(self.dir.path().join("segments")).expect("lists").flatten().map(|entry| entry.path());
        let files = paths.filter_map(|path| File::options().read(true).write(true).open(path).ok());
        files.filter(|file| file.metadata().expect("is open").len() > 1 << 20).collect()
    }

    /// Removes the segments from the page cache.
    fn evict(&self) {
        for file in self.segment_files() {
            file.sync_all().expect("syncs");
            // SAFETY: a plain system call on an open descriptor.
            unsafe { libc::posix_fadvise(std::os::fd::AsRawFd::as_raw_fd(&file), 0, 0, libc::POSIX_FADV_DONTNEED) };
        }
    }

    fn proc(&self, name: &str) -> PathBuf {
        format!("/proc/{}/{name}", self.broker.process.pid()).into()
    }
}

#[test]
fn corruption_that_appears_between_two_fetches_is_reported() {
    let fixture = Fixture::start();
    (0..2).for_each(|_| fixture.expect(fixture.request(), RECORDS));
    for file in fixture.segment_files() {
        file.write_all_at(b"??", 7 * RECORD_BYTES as u64 / 2).expect("writes");
    }
    fixture.expect(fixture.request(), 3);
    assert_eq!(fixture.connect().fetch("kafka", 3, 0).error_code, 56, "KAFKA_STORAGE_ERROR");
    assert!(fixture.connect().raw.call("FETCH text 3 10").starts_with("ERR Corrupt "));
}

#[test]
fn a_reply_whose_pages_are_evicted_is_completed_by_copying() {
    let fixture = Fixture::start();
    let clients = fixture.request();
    fixture.evict();
    fixture.expect(clients, RECORDS);
}

#[test]
fn stalled_replies_keep_no_deleted_file_open_and_end_with_a_disconnect() {
    let fixture = Fixture::start();
    let clients = fixture.request();
    for topic in ["kafka", "text"] {
        assert_eq!(fixture.connect().raw.call(format!("DELETE {topic}")), "OK");
    }
    eventually("the files are deleted and closed", || {
        let open = fs::read_dir(fixture.proc("fd")).expect("lists").flatten();
        let mut targets = open.filter_map(|entry| fs::read_link(entry.path()).ok());
        fixture.segment_files().is_empty() && !targets.any(|path| path.to_string_lossy().ends_with(".seg (deleted)"))
    });
    for mut client in clients {
        let mut received = Vec::new();
        client.raw.stream.read_to_end(&mut received).expect("the connection is closed");
        assert!(received.len() < (RECORDS - 1) * RECORD_BYTES, "the records were never copied into memory");
    }
}

#[test]
fn a_backlog_is_sent_from_mappings_that_end_with_their_threads() {
    let fixture = Fixture::start();
    let is_mapped = || fs::read_to_string(fixture.proc("maps")).expect("reads").contains(".seg");
    let has_threads = || {
        let tasks = fs::read_dir(fixture.proc("task")).expect("lists").flatten();
        tasks.filter_map(|task| fs::read(task.path().join("comm")).ok()).any(|name| name == b"walrus-ahead\n")
    };
    // Only what lies well before the end of an open segment is read ahead.
    let mut client = fixture.connect();
    for value in fixture.values.iter().cycle().take(2 * RECORDS) {
        assert_eq!(client.produce("kafka", batch(&[value], Compression::None)).error_code, 0);
    }
    if rustix::fs::statfs(fixture.dir.path()).expect("exists").f_type == libc::TMPFS_MAGIC {
        return println!("SKIPPED: the files of a tmpfs cannot leave the page cache");
    }
    eventually("a scan uses a mapped window", || {
        fixture.evict();
        let (mut offset, mut was_mapped) = (0, false);
        // Stop halfway, so that the last windows are never read.
        while offset < 3 * RECORDS / 2 {
            client.send(&fetch_request("kafka", offset as i64, 0).with_max_bytes(1 << 20), 11);
            let found = records(&client.receive::<FetchRequest>(11).responses[0].partitions[0]);
            assert!(!found.is_empty(), "nothing at offset {offset}");
            for record in found {
                assert!(record.value.expect("a value") == fixture.values[offset % RECORDS], "at offset {offset}");
                offset += 1;
            }
            was_mapped |= is_mapped() && has_threads();
        }
        was_mapped
    });
    eventually("the windows expire", || !is_mapped() && !has_threads());
}
