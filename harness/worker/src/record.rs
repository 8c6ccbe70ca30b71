//! The format of benchmark records, and the pool that generates them.
//!
//! ```text
//!  0        4                 12      16                    len
//!  ├────────┼─────────────────┼───────┼──────────────────────┤
//!  │producer│ sequence        │ check │ body (incompressible)│   numbers little-endian
//!  └────────┴─────────────────┴───────┴──────────────────────┘
//!  check = CRC32C( topic name ‖ producer ‖ sequence ‖ CRC32C(body) as u32 )
//! ```
//!
//! Each record identifies its producer, its topic and its position, and shows whether any byte changed. The `sequence`
//! field counts from 0 without gaps for each producer and topic. Bodies and their checksums are prepared before the
//! clock starts, so only the header is computed per record. The header can serve as the record's key. In a topic with
//! several partitions, the name is that of the partition.

use walrus_drivers::Codec;

/// Size of the producer, sequence and check fields.
pub const HEADER_BYTES: usize = walrus_drivers::KEY_BYTES;

/// Maximum memory of one producer's pool.
const POOL_BYTES_MAX: usize = 8 << 20;
/// Number of records in a pool, if they fit.
const POOL_RECORDS: usize = 1024;

/// Sizes of records, uniformly distributed between both ends (inclusive).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct RecordBytes {
    /// Smallest record in bytes; at least [`HEADER_BYTES`].
    pub min: usize,
    /// Largest record in bytes.
    pub max: usize,
}

impl RecordBytes {
    /// Returns the mean size in bytes.
    pub fn mean(self) -> f64 {
        (self.min + self.max) as f64 / 2.0
    }
}

/// The header of a record that was read back.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Header {
    pub producer: u32,
    /// Position among the records of this producer and topic.
    pub sequence: u64,
}

/// Computes `check` for one topic.
#[derive(Debug, Clone)]
pub struct Checker {
    /// The topic name, followed by space for the producer, the sequence and the body's checksum.
    scratch: Vec<u8>,
    name_bytes: usize,
}

impl Checker {
    pub fn new(topic: &str) -> Checker {
        let mut scratch = topic.as_bytes().to_vec();
        scratch.resize(topic.len() + 16, 0);
        Checker { scratch, name_bytes: topic.len() }
    }

    fn check(&mut self, producer_and_sequence: [u8; 12], body_crc: u32) -> u32 {
        let tail = &mut self.scratch[self.name_bytes..];
        tail[..12].copy_from_slice(&producer_and_sequence);
        tail[12..].copy_from_slice(&body_crc.to_le_bytes());
        crc32c(&self.scratch)
    }

    /// Returns the header if the record belongs to this topic and is unaltered.
    pub fn open(&mut self, record: &[u8]) -> Option<Header> {
        let header = peek(record)?;
        let mut start = [0; 12];
        start.copy_from_slice(&record[..12]);
        let expected = self.check(start, crc32c(&record[HEADER_BYTES..]));
        (record[12..HEADER_BYTES] == expected.to_le_bytes()).then_some(header)
    }
}

/// Parses the header without verifying the checksum.
pub fn peek(record: &[u8]) -> Option<Header> {
    let (producer, rest) = record.split_first_chunk::<4>()?;
    let (sequence, rest) = rest.split_first_chunk::<8>()?;
    (rest.len() >= 4)
        .then_some(Header { producer: u32::from_le_bytes(*producer), sequence: u64::from_le_bytes(*sequence) })
}

/// The contents of a record after its header.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Body {
    /// Random bytes from a small pool, for producers that do not compress.
    #[default]
    Random,
    /// Random bytes, and then zeros that make up this percentage of the body.
    Padded { zeros_pct: u32 },
    /// An order in JSON with random fields, cut off at the record's length. A codec's speed and quality show on
    /// text, and not on zeros.
    Json,
}

impl Body {
    /// Returns the factor by which `codec` is known to shrink such records. The one for JSON depends on the codec, so
    /// it counts as 1.
    pub fn compression_ratio(self, codec: Option<Codec>) -> f64 {
        match (self, codec) {
            (Body::Padded { zeros_pct }, Some(_)) => 100.0 / f64::from(100 - zeros_pct),
            _ => 1.0,
        }
    }

    fn generate(self, len: usize, random: &mut Random) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(len);
        let filled = match self {
            Body::Padded { zeros_pct } => len * (100 - zeros_pct as usize) / 100,
            Body::Random | Body::Json => len,
        };
        while bytes.len() < filled {
            match self {
                Body::Json => bytes.extend_from_slice(order(random).as_bytes()),
                Body::Random | Body::Padded { .. } => bytes.extend_from_slice(&random.next().to_le_bytes()),
            }
        }
        bytes.resize(len, 0);
        bytes
    }
}

/// Returns about 230 bytes of JSON, with the usual mix of fixed names, a few choices, numbers and an identifier.
fn order(random: &mut Random) -> String {
    let mut below = |end: u64| random.next() % end;
    let order = serde_json::json!({
        "account": below(1_000_000),
        "country": (["BR", "DE", "IN", "JP", "US"][below(5) as usize]),
        "created_ms": 1_800_000_000_000 + below(86_400_000),
        "id": format!("{:016x}{:016x}", below(u64::MAX), below(u64::MAX)),
        "lines": [
            { "cents": below(20_000), "count": 1 + below(5), "product": below(50_000) },
            { "cents": below(20_000), "count": 1 + below(5), "product": below(50_000) },
        ],
        "state": (["open", "paid", "packed", "delivered"][below(4) as usize]),
    });
    order.to_string()
}

/// Prepared records of one producer.
#[derive(Debug)]
pub struct Pool {
    bytes: Vec<u8>,
    slots: Vec<Slot>,
    /// Entry `i` is the total size of the records `0..i`. The last entry is the size of the whole pool.
    bytes_before: Vec<u64>,
}

#[derive(Debug, Clone, Copy)]
struct Slot {
    start: usize,
    end: usize,
    body_crc: u32,
}

impl Pool {
    /// Generates records with random bodies.
    pub fn new(producer: u32, sizes: RecordBytes) -> Pool {
        Pool::with_body(producer, sizes, Body::Random)
    }

    /// Generates the records. Bodies are deterministic and differ between producers.
    pub fn with_body(producer: u32, sizes: RecordBytes, body: Body) -> Pool {
        // A batch would compress too well if it held the same body twice.
        let records_max = if body == Body::Random { POOL_RECORDS } else { usize::MAX };
        let mut random = Random::new(u64::from(producer) + 1);
        let records = (POOL_BYTES_MAX / sizes.max.max(1)).clamp(4, records_max);
        let span = (sizes.max - sizes.min + 1) as u64;
        let mut pool = Pool { bytes: Vec::new(), slots: Vec::new(), bytes_before: vec![0] };
        for index in 0..records {
            // Stratified sizes, unlike random ones, give every pool the same mean.
            let step = (index as u64 * 2 + 1) * span / (records as u64 * 2);
            pool.push(sizes.min + step as usize, body, &mut random);
        }
        pool.shuffle(&mut random);
        pool
    }

    fn push(&mut self, len: usize, body: Body, random: &mut Random) {
        let start = self.bytes.len();
        self.bytes.resize(start + HEADER_BYTES, 0);
        self.bytes.extend(body.generate(len.saturating_sub(HEADER_BYTES), random));
        let end = self.bytes.len();
        let body_crc = crc32c(&self.bytes[start + HEADER_BYTES..end]);
        self.slots.push(Slot { start, end, body_crc });
    }

    fn shuffle(&mut self, random: &mut Random) {
        for index in (1..self.slots.len()).rev() {
            let other = (random.next() % (index as u64 + 1)) as usize;
            self.slots.swap(index, other);
        }
        for slot in &self.slots {
            let before = self.bytes_before[self.bytes_before.len() - 1];
            self.bytes_before.push(before + (slot.end - slot.start) as u64);
        }
    }

    /// Returns the size of the record with this sequence number.
    pub fn record_bytes(&self, sequence_number: u64) -> u64 {
        let slot = self.slots[(sequence_number % self.slots.len() as u64) as usize];
        (slot.end - slot.start) as u64
    }

    /// Returns the total size of all records before this sequence number.
    pub fn bytes_before(&self, sequence_number: u64) -> u64 {
        let records = self.slots.len() as u64;
        let round_bytes = self.bytes_before[self.slots.len()];
        sequence_number / records * round_bytes + self.bytes_before[(sequence_number % records) as usize]
    }

    /// Returns the record with this sequence number, after writing its header in place.
    pub fn record(&mut self, sequence_number: u64, header: Header, checker: &mut Checker) -> &[u8] {
        let slot = self.slots[(sequence_number % self.slots.len() as u64) as usize];
        let mut start = [0; 12];
        start[..4].copy_from_slice(&header.producer.to_le_bytes());
        start[4..].copy_from_slice(&header.sequence.to_le_bytes());
        let check = checker.check(start, slot.body_crc);
        let record = &mut self.bytes[slot.start..slot.end];
        record[..12].copy_from_slice(&start);
        record[12..HEADER_BYTES].copy_from_slice(&check.to_le_bytes());
        record
    }
}

fn crc32c(bytes: &[u8]) -> u32 {
    crc_fast::checksum(crc_fast::CrcAlgorithm::Crc32Iscsi, bytes) as u32
}

/// A `SplitMix64` generator for incompressible, reproducible bytes.
#[derive(Debug)]
pub(super) struct Random(u64);

impl Random {
    pub(super) fn new(seed: u64) -> Random {
        Random(seed.wrapping_mul(0x9E37_79B9_7F4A_7C15))
    }

    pub(super) fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        z ^ (z >> 31)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    const SIZES: RecordBytes = RecordBytes { min: 500, max: 1024 };

    #[test]
    fn the_checksum_covers_the_topic_and_every_byte() {
        let header = Header { producer: 3, sequence: 77 };
        let mut pool = Pool::new(3, SIZES);
        let record = pool.record(5, header, &mut Checker::new("topic")).to_vec();
        assert_eq!(record.len() as u64, pool.record_bytes(5));
        assert_eq!(Checker::new("topic").open(&record), Some(header));
        assert_eq!(Checker::new("other").open(&record), None);
        assert_eq!(Checker::new("topic").open(&record[..record.len() - 1]), None);
        for at in 0..record.len() {
            let mut altered = record.clone();
            altered[at] ^= 0x10;
            assert_eq!(Checker::new("topic").open(&altered), None, "byte {at}");
        }
    }

    #[test]
    fn the_smallest_record_is_a_header() {
        let mut pool = Pool::new(0, RecordBytes { min: 16, max: 16 });
        let header = Header { producer: 0, sequence: 1 };
        let record = pool.record(1, header, &mut Checker::new("t")).to_vec();
        assert_eq!(record.len(), HEADER_BYTES);
        assert_eq!(Checker::new("t").open(&record), Some(header));
        assert_eq!(Checker::new("t").open(&record[..15]), None);
    }

    #[test]
    fn sizes_are_uniform_and_add_up() {
        let pool = Pool::new(9, SIZES);
        let sum: u64 = (0..3000).map(|sequence_number| pool.record_bytes(sequence_number)).sum();
        assert_eq!(pool.bytes_before(3000), sum);
        let mean = pool.bytes_before(1024) as f64 / 1024.0;
        assert!((mean - SIZES.mean()).abs() < 1.0, "{mean}");
    }
}
