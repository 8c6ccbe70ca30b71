//! Lists every place at which a sealed segment can be damaged. Files and objects have the same format.

use walrus_store::format::{BATCH_HEADER_BYTES, BatchHeader, DATA_START, FOOTER_BYTES, Footer};

const PAGE_BYTES: usize = 4096;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Damage {
    /// One bit of a batch or a marker changes, at this position.
    InBatch(usize),
    /// One bit of the header, the summary, the index or the footer changes.
    BesideBatches(usize),
    ZeroedPage(usize),
    CutAt(usize),
}

impl Damage {
    pub fn apply(self, file: &mut Vec<u8>) {
        match self {
            Damage::InBatch(at) | Damage::BesideBatches(at) => file[at] ^= 1,
            Damage::ZeroedPage(page) => file.chunks_mut(PAGE_BYTES).nth(page).expect("the page exists").fill(0),
            Damage::CutAt(at) => file.truncate(at),
        }
    }
}

/// Returns all cases for a file. In headers and footers, one of every `stride` bytes is changed.
pub fn all_in(file: &[u8], stride: usize) -> Vec<Damage> {
    let footer_start = file.len() - FOOTER_BYTES;
    let footer = Footer::decode(&file[footer_start..]).expect("the file has its footer");
    let data_end = footer.data_end as usize;
    let mut all = Vec::new();
    let mut start = DATA_START as usize;
    while start < data_end {
        let end = start + BatchHeader::decode(&file[start..]).expect("a batch").total_bytes() as usize;
        all.extend((start..start + BATCH_HEADER_BYTES).step_by(stride).chain([end - 1]).map(Damage::InBatch));
        all.push(Damage::CutAt(start));
        start = end;
    }
    // The file header, the flushed mark and the footer; then the summary and the index.
    let fields = [0..56, 512..544, footer_start..file.len()].into_iter().flat_map(|part| part.step_by(stride));
    all.extend(fields.chain([data_end, footer_start - 1]).map(Damage::BesideBatches));
    all.extend((0..file.len().div_ceil(PAGE_BYTES)).map(Damage::ZeroedPage));
    all.extend([0, data_end].map(Damage::CutAt));
    all
}
