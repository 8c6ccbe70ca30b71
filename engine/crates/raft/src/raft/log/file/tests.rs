use super::*;

/// Opens the log and returns the replayed operation bodies in order.
fn open(dir: &Path) -> Result<(LogFile, Vec<String>), MetadataError> {
    let mut found = Vec::new();
    let log = LogFile::open(&dir.join("log"), |_, body| {
        found.push(String::from_utf8_lossy(body).into_owned());
        Ok(())
    })?;
    Ok((log, found))
}

fn entry(text: &str) -> Operations {
    let mut operations = Operations::default();
    operations.push(Kind::Entry, text.as_bytes());
    operations
}

/// Writes like the writer thread: appends, or checkpoints everything when the half is full.
fn write(log: &mut LogFile, all: &mut Vec<String>, text: &str) {
    all.push(text.to_owned());
    if !log.append(&entry(text)).expect("writes") {
        let mut whole = Operations::default();
        all.iter().for_each(|text| whole.push(Kind::Entry, text.as_bytes()));
        log.checkpoint(&whole, &|| {}).expect("writes");
    }
}

fn flip(dir: &Path, at: u64) {
    let file = OpenOptions::new().read(true).write(true).open(dir.join("log")).expect("opens");
    let mut byte = [0];
    file.read_exact_at(&mut byte, at).expect("reads");
    file.write_all_at(&[byte[0] ^ 0xff], at).expect("writes");
}

/// Creates a log with the records "0", "1", …, of which the first is the checkpoint.
fn written(dir: &Path, records: usize) -> (LogFile, Vec<String>) {
    let (mut log, mut all) = open(dir).expect("creates");
    (0..records).for_each(|n| write(&mut log, &mut all, &n.to_string()));
    (log, all)
}

#[test]
fn written_records_survive_a_restart() {
    let dir = tempfile::tempdir().expect("temp dir");
    let (log, all) = written(dir.path(), 5);
    drop(log);
    assert_eq!(open(dir.path()).expect("opens").1, all);
}

/// The last record may be one whose write has failed, and which only the page cache has.
#[test]
fn opening_the_log_writes_its_last_record_again_and_reading_it_does_not() {
    let dir = tempfile::tempdir().expect("temp dir");
    let (log, _) = written(dir.path(), 5);
    let contents = fs::read(log.path()).expect("reads");
    let is_written = || log.file.metadata().and_then(|it| it.modified()).expect("has a time") > std::time::UNIX_EPOCH;
    log.file.set_modified(std::time::UNIX_EPOCH).expect("sets the time");

    LogFile::read(log.path(), |_, _| Ok(())).expect("reads");
    assert!(!is_written());
    open(dir.path()).expect("opens");
    assert!(is_written() && fs::read(log.path()).expect("reads") == contents);
}

#[test]
fn a_torn_last_record_is_discarded_and_overwritten() {
    let dir = tempfile::tempdir().expect("temp dir");
    let (log, mut all) = written(dir.path(), 5);
    flip(dir.path(), log.half_start() + log.position - 64 + RECORD_HEADER as u64);
    drop(log);
    let (mut log, found) = open(dir.path()).expect("opens");
    assert_eq!(found, all[..4]);
    all.pop();
    write(&mut log, &mut all, "again");
    drop(log);
    assert_eq!(open(dir.path()).expect("opens").1, all);
}

#[test]
fn corruption_before_a_valid_record_is_an_error() {
    for record in 0..4 {
        let dir = tempfile::tempdir().expect("temp dir");
        let (log, _) = written(dir.path(), 5);
        flip(dir.path(), log.half_start() + 64 * record + RECORD_HEADER as u64);
        drop(log);
        let error = open(dir.path()).expect_err("is rejected");
        assert!(matches!(error, MetadataError::Corrupt { .. }), "{error}");
    }
}

#[test]
fn the_halves_alternate_and_old_records_are_ignored() {
    let dir = tempfile::tempdir().expect("temp dir");
    let (mut log, _) = written(dir.path(), 1);
    for round in 2..6 {
        // The log was purged, so the checkpoint is small.
        let mut all = vec![format!("checkpoint {round}")];
        log.checkpoint(&entry(&all[0]), &|| {}).expect("writes");
        (0..round).for_each(|n| write(&mut log, &mut all, &format!("{round}.{n}")));
        assert_eq!(log.checkpoint, round);
        drop(log);
        let (opened, found) = open(dir.path()).expect("opens");
        assert_eq!(found, all);
        log = opened;
    }
}

#[test]
fn a_torn_checkpoint_falls_back_to_the_previous_half() {
    let dir = tempfile::tempdir().expect("temp dir");
    let (mut log, all) = written(dir.path(), 3);
    log.checkpoint(&entry("torn"), &|| {}).expect("writes");
    flip(dir.path(), log.half_start() + RECORD_HEADER as u64);
    drop(log);
    assert_eq!(open(dir.path()).expect("opens").1, all);
}

#[test]
fn a_log_that_outgrows_its_file_gets_a_larger_one() {
    let dir = tempfile::tempdir().expect("temp dir");
    let (mut log, mut all) = written(dir.path(), 1);
    let text = "x".repeat(300_000);
    (0..16).for_each(|n| write(&mut log, &mut all, &format!("{n} {text}")));
    assert!(log.half_bytes > HALF_BYTES);
    drop(log);
    let (mut log, found) = open(dir.path()).expect("opens");
    assert!(found == all, "expected {} entries, found {}", all.len(), found.len());
    write(&mut log, &mut all, "more");
    drop(log);
    assert_eq!(open(dir.path()).expect("opens").1.len(), all.len());
}

#[test]
fn an_unsupported_version_is_rejected() {
    let dir = tempfile::tempdir().expect("temp dir");
    drop(open(dir.path()).expect("creates"));
    flip(dir.path(), 8);
    let error = open(dir.path()).expect_err("is rejected");
    assert!(matches!(error, MetadataError::Version { wanted: VERSION, .. }), "{error}");
}

#[test]
fn growing_the_file_reports_progress_for_every_mebibyte() {
    let dir = tempfile::tempdir().expect("temp dir");
    let (mut log, _) = open(dir.path()).expect("creates");
    let text = "x".repeat(2 << 20);
    // The first checkpoint also fills a file of 16 MiB.
    for expected in [16 + 3, 3] {
        let steps = std::cell::Cell::new(0);
        log.checkpoint(&entry(&text), &|| steps.set(steps.get() + 1)).expect("writes");
        assert_eq!(steps.get(), expected);
        assert!(open(dir.path()).expect("opens").1 == [text.as_str()]);
    }
}
