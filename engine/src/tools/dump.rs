//! `walrus dump`: lists the segments of a data directory, or prints the contents of one segment file.

use std::io::{self, Write};
use std::path::{Path, PathBuf};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use walrus_common::records::kafka::{self, Decision, Decoder, DecoderLimits, EntireRecord, RecordReader};
use walrus_common::records::{RecordFormat, Records};
use walrus_metadata::state::{Phase, State};
use walrus_raft::StoppedMetadata;
use walrus_store::format::BatchHeader;
use walrus_store::inspect::{Finding, SegmentFile, StoppedStore};

use super::report::{Problem, locate, name_of};
use super::{Outcome, ToolError, cannot_read, open_store};

pub(super) fn run(out: &mut impl Write, path: &Path, records: bool, json: bool) -> Result<Outcome, ToolError> {
    let mut printer = Printer { out, json };
    if !path.is_dir() {
        return dump_file(&mut printer, path, records);
    }
    if records {
        let remedy = "--records needs a segment file; omit it to list the files of the data directory";
        return Err(ToolError::Rejected(remedy.into()));
    }
    let store = open_store(path, false)?;
    let state = read_state(path);
    for uid in store.segments()? {
        let segment = locate(&state, uid);
        let count = segment.and_then(|(_, segment)| match segment.phase {
            Phase::Sealed { count, .. } => Some(count),
            _ => None,
        });
        let fields = [
            ("file", json!(store.segment_path(uid).display().to_string())),
            ("partition", json!(segment.map(|(partition, _)| name_of(partition)))),
            ("base_offset", json!(segment.map(|(_, segment)| segment.base_offset))),
            ("sealed_records", json!(count)),
        ];
        printer.line("segment", fields)?;
    }
    Ok(Outcome::Success)
}

/// Returns the metadata, or an empty state if it is damaged. Only names and offsets depend on it.
fn read_state(dir: &Path) -> State {
    StoppedMetadata::read(&dir.join("metadata")).ok().flatten().map_or_default(|metadata| metadata.state)
}

/// Returns the data directory that contains a segment file, unless the file was copied out of it.
fn directory_of(file: &Path) -> Option<PathBuf> {
    // Either the file or the segment directory may be a symbolic link.
    let paths = [std::path::absolute(file), file.canonicalize()].into_iter().flatten();
    let mut dirs =
        paths.filter_map(|path| Some(path.parent().filter(|dir| dir.ends_with("segments"))?.parent()?.to_owned()));
    dirs.find(|dir| StoppedStore::is_at(dir))
}

fn dump_file(printer: &mut Printer<impl Write>, path: &Path, with_records: bool) -> Result<Outcome, ToolError> {
    let dir = directory_of(path);
    let store = dir.as_deref().map(|dir| open_store(dir, false)).transpose()?;
    let state = dir.as_deref().map_or_default(read_state);
    let file = store.as_ref().map_or_else(|| SegmentFile::open(path), |store| store.open_segment(path));
    let file = file.map_err(|error| cannot_read(path, &error))?;

    let segment = locate(&state, file.uid);
    let base_offset = segment.map(|(_, segment)| segment.base_offset.0);
    let fields = [
        ("file", json!(path.display().to_string())),
        ("partition", json!(segment.map(|(partition, _)| name_of(partition)))),
        ("base_offset", json!(base_offset)),
        ("sealed_records", json!(file.footer.map(|footer| footer.count))),
    ];
    printer.line("segment", fields)?;

    let mut decoder = Decoder::new(DecoderLimits::MAX);
    let mut findings = Vec::new();
    let scan = file.scan(|position, header, bytes| {
        // A Kafka record batch contains its offset, so it needs no metadata.
        let first = kafka::Header::read(bytes).filter(|_| header.form == RecordFormat::Kafka);
        let offset = first.map(|first| first.base_offset as u64).or(base_offset.map(|base| base + header.base_index));
        printer.batch(position, header, offset)?;
        if header.form == RecordFormat::Kafka {
            printer.transactions(bytes)?;
        }
        if with_records && let Err(error) = printer.records(header, bytes, offset, &mut decoder)? {
            let records = Some(header.base_index..header.base_index + u64::from(header.count));
            let finding = Finding::damage(path, format!("failed to decode the records: {error}"));
            findings.push(Finding { position: Some(position), records, ..finding });
        }
        Ok(())
    })?;

    findings.extend(scan.findings);
    let outcome = Outcome::of(findings.iter().any(|finding| finding.is_damage));
    findings.into_iter().try_for_each(|finding| printer.problem(&Problem::new(finding, segment)))?;
    Ok(outcome)
}

/// Prints one line per item, as a JSON object or as `type name=value ...`.
struct Printer<W> {
    out: W,
    json: bool,
}

impl<W: Write> Printer<W> {
    fn line<'a>(&mut self, kind: &str, fields: impl IntoIterator<Item = (&'a str, Value)>) -> io::Result<()> {
        if self.json {
            let fields = fields.into_iter().chain([("type", json!(kind))]);
            return writeln!(self.out, "{}", fields.collect::<Value>());
        }
        write!(self.out, "{kind}")?;
        // Values are printed as JSON, which escapes the control characters that could command a terminal.
        for (name, value) in fields.into_iter().filter(|(_, value)| !value.is_null()) {
            write!(self.out, " {name}={value}")?;
        }
        writeln!(self.out)
    }

    fn problem(&mut self, problem: &Problem) -> io::Result<()> {
        if !self.json {
            return writeln!(self.out, "{problem}");
        }
        let mut object = json!(problem);
        object["type"] = json!("problem");
        writeln!(self.out, "{object}")
    }

    fn batch(&mut self, position: u64, header: &BatchHeader, offset: Option<u64>) -> io::Result<()> {
        let fields = [
            ("position", json!(position)),
            ("offset", json!(offset)),
            ("index", json!(header.base_index)),
            ("count", json!(header.count)),
            ("bytes", json!(header.total_bytes())),
            ("epoch", json!(header.epoch)),
            ("written_ms", json!(header.timestamp_ms)),
            ("format", json!(if header.form == RecordFormat::Kafka { "kafka" } else { "plain" })),
        ];
        self.line("batch", fields)
    }

    /// Prints the transactional batches and the markers among Kafka record batches.
    fn transactions(&mut self, bytes: &[u8]) -> io::Result<()> {
        for (inner, batch) in kafka::batches(bytes).filter(|(inner, _)| inner.is_transactional()) {
            let (kind, detail) = match inner.is_control().then(|| Decision::of_marker(&batch[kafka::HEADER_BYTES..])) {
                Some(Decision::Commit) => ("marker", ("decision", json!("commit"))),
                Some(Decision::Abort) => ("marker", ("decision", json!("abort"))),
                None => ("transactional", ("count", json!(inner.span()))),
            };
            let fields = [
                ("offset", json!(inner.base_offset)),
                detail,
                ("producer_id", json!(inner.producer().id)),
                ("producer_epoch", json!(inner.producer().epoch)),
            ];
            self.line(kind, fields)?;
        }
        Ok(())
    }

    /// Prints the records of a verified batch that starts at `offset`. The inner error is a failure to decode them.
    fn records(
        &mut self,
        header: &BatchHeader,
        bytes: &[u8],
        offset: Option<u64>,
        decoder: &mut Decoder,
    ) -> io::Result<io::Result<()>> {
        let mut print = |delta: u64, record: &EntireRecord| {
            self.record(offset.map(|offset| offset + delta), header.base_index + delta, record)
        };
        if header.form == RecordFormat::Plain {
            let time_ms = header.timestamp_ms as i64;
            for (delta, value) in (0..).zip(Records::parse(bytes).unwrap_or_default()) {
                print(delta, &EntireRecord { time_ms, value: Some(value.to_vec()), ..EntireRecord::default() })?;
            }
            return Ok(Ok(()));
        }

        let mut base = 0;
        let mut decoded = Ok(());
        for (inner, batch) in kafka::batches(bytes) {
            let mut reader = RecordReader::new(&inner, batch, decoder);
            // A marker has a line of its own.
            while !inner.is_control() {
                match reader.next_entire() {
                    Ok(Some(record)) => print(base + record.delta, &record)?,
                    Ok(None) => break,
                    Err(error) => {
                        decoded = Err(error);
                        break;
                    }
                }
            }
            base += inner.span();
        }
        Ok(decoded)
    }

    fn record(&mut self, offset: Option<u64>, index: u64, record: &EntireRecord) -> io::Result<()> {
        let header = |(name, value): &(Vec<u8>, Option<Vec<u8>>)| -> Value {
            [bytes_field(KEY, Some(name)), bytes_field(VALUE, value.as_deref())].into_iter().collect()
        };
        let headers: Vec<Value> = record.headers.iter().map(header).collect();
        let fields = [
            ("offset", json!(offset)),
            ("index", json!(index)),
            ("timestamp_ms", json!(record.time_ms)),
            bytes_field(KEY, record.key.as_deref()),
            bytes_field(VALUE, record.value.as_deref()),
        ];
        self.line("record", fields.into_iter().chain((!headers.is_empty()).then(|| ("headers", headers.into()))))
    }
}

/// The names of a field that holds UTF-8, and of one that holds other bytes.
type FieldNames = (&'static str, &'static str);
const KEY: FieldNames = ("key", "key_base64");
const VALUE: FieldNames = ("value", "value_base64");

fn bytes_field((text, binary): FieldNames, bytes: Option<&[u8]>) -> (&'static str, Value) {
    let Some(bytes) = bytes else { return (text, Value::Null) };
    std::str::from_utf8(bytes).map_or_else(|_| (binary, STANDARD.encode(bytes).into()), |utf8| (text, utf8.into()))
}
