//! Decompresses a zstd batch in one call of libzstd, which is several times as fast as streaming it through `ruzstd`.
//!
//! This is only a shortcut for the usual batch: one frame of a few megabytes at most. It never rejects a batch. Whatever
//! it cannot decompress is streamed, and that decoder has the last word.
//!
//! libzstd could stream too, but it does not check that a match stays within the window. Given less history than the
//! frame needs, which is how [`zstd`](super::zstd) bounds its memory, it would return wrong bytes instead of an error.
//!
//! gzip has no such shortcut. libdeflate is faster than `zlib-rs`, but it accepts some invalid streams that zlib
//! rejects. A batch that passed validation with it could stop every consumer of its partition.

use zstd::zstd_safe::{DCtx, MAGICNUMBER, decompress_bound, find_frame_compressed_size};

use super::zstd::SINGLE_SEGMENT;

/// Maximum decompressed size.
const BYTES_MAX: usize = 4 << 20;

/// Returns a buffer size that holds all of `input`, judging by its headers, or `None` if it may be too large.
///
/// A large batch must not get a buffer first and be streamed afterwards. Its decoder would free and allocate megabytes
/// for each attempt, which the allocator keeps for every thread that has done so.
pub(super) fn buffer_bytes(input: &[u8]) -> Option<usize> {
    let bound = decompress_bound(input).ok().filter(|bound| *bound <= BYTES_MAX as u64)?;
    Some((bound as usize).next_power_of_two())
}

/// The state of libzstd, which is allocated on first use and takes less than 200 KiB.
#[derive(Default)]
pub(super) struct Libzstd(Option<DCtx<'static>>);

impl Libzstd {
    /// Returns the decompressed size, if `input` is exactly one valid frame that fits into `out` and into its own
    /// window. In a longer frame, a match could reach beyond the window unnoticed, and consumers would fail on it.
    pub(super) fn decompress(&mut self, input: &[u8], out: &mut [u8]) -> Option<usize> {
        let [descriptor, window, ..] = *input.strip_prefix(&MAGICNUMBER.to_le_bytes())? else { return None };
        if find_frame_compressed_size(input) != Ok(input.len()) {
            return None;
        }
        // RFC 8878, section 3.1.1.1.2.
        let window_bytes = (8 + usize::from(window & 7)) << (7 + (window >> 3));
        let bytes_max = if descriptor & SINGLE_SEGMENT == 0 { out.len().min(window_bytes) } else { out.len() };
        self.0.get_or_insert_with(DCtx::create).decompress(&mut out[..bytes_max], input).ok()
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};

    use zstd::stream::write::Encoder;

    use super::super::{Decoder, DecoderLimits, ZSTD};
    use super::*;

    fn text(lines: usize) -> Vec<u8> {
        (0..lines)
            .flat_map(|line| format!("{{\"id\": {line}, \"page\": {}}}\n", line * line % 97).into_bytes())
            .collect()
    }

    /// Compresses like Java's producer, which streams and therefore declares a window but no size.
    fn streamed_zstd(bytes: &[u8], window_log: u32) -> Vec<u8> {
        let mut encoder = Encoder::new(Vec::new(), 3).unwrap();
        encoder.window_log(window_log).unwrap();
        encoder.write_all(bytes).unwrap();
        encoder.finish().unwrap()
    }

    fn whole(input: &[u8], bytes_max: usize) -> Option<Vec<u8>> {
        let mut out = vec![0; bytes_max];
        let bytes = Libzstd::default().decompress(input, &mut out)?;
        out.truncate(bytes);
        Some(out)
    }

    fn decoded(mut decoder: Decoder, input: &[u8]) -> Option<Vec<u8>> {
        let mut out = Vec::new();
        decoder.open(ZSTD, input, usize::MAX).read_to_end(&mut out).ok().map(|_| out)
    }

    fn samples(plain: &[u8]) -> [Vec<u8>; 2] {
        [streamed_zstd(plain, 21), zstd::bulk::compress(plain, 3).unwrap()]
    }

    #[test]
    fn only_one_complete_frame_that_fits_takes_the_shortcut() {
        let plain = text(500);
        for input in samples(&plain) {
            assert_eq!(whole(&input, plain.len()).as_ref(), Some(&plain));
            assert_eq!(whole(&input, plain.len() - 1), None);
            assert_eq!(whole(&input[..input.len() - 1], BYTES_MAX), None);
            assert_eq!(whole(&[&input[..], &[0]].concat(), BYTES_MAX), None);
            let twice = input.repeat(2);
            assert_eq!(whole(&twice, BYTES_MAX), None);
            assert_eq!(decoded(Decoder::new(DecoderLimits::MAX), &twice), Some(plain.repeat(2)));
        }
    }

    #[test]
    fn a_frame_that_outgrows_its_window_is_streamed() {
        let plain = text(500);
        assert!(whole(&streamed_zstd(&plain[..4096], 12), BYTES_MAX).is_some());
        let input = streamed_zstd(&plain[..4097], 12);
        assert_eq!(whole(&input, BYTES_MAX), None);
        assert_eq!(decoded(Decoder::new(DecoderLimits::MAX), &input).as_deref(), Some(&plain[..4097]));
    }

    #[test]
    fn a_large_batch_gets_no_buffer() {
        assert_eq!(buffer_bytes(&streamed_zstd(&vec![0; BYTES_MAX / 2 + 1], 22)), Some(BYTES_MAX));
        assert_eq!(buffer_bytes(&streamed_zstd(&vec![0; BYTES_MAX + 1], 23)), None);
    }

    /// Streaming consumers reject such a block, so validation must.
    #[test]
    fn a_block_above_128_kib_does_not_take_the_shortcut() {
        let run = |bytes: u32| {
            let last_run_length_block = (bytes << 3 | 0b011).to_le_bytes();
            [&MAGICNUMBER.to_le_bytes()[..], &[0, 11 << 3], &last_run_length_block[..3], b"x"].concat()
        };
        assert_eq!(whole(&run(128 << 10), BYTES_MAX), Some(vec![b'x'; 128 << 10]));
        assert_eq!(whole(&run((128 << 10) + 1), BYTES_MAX), None);
    }

    #[test]
    fn a_decoder_takes_the_shortcut() {
        let plain = text(5000);
        for input in samples(&plain) {
            let mut decoder = Decoder::new(DecoderLimits::MAX);
            let first_chunk = std::io::BufRead::fill_buf(&mut decoder.open(ZSTD, &input, usize::MAX)).unwrap().len();
            assert_eq!(first_chunk, plain.len());
        }
    }

    /// Set `FUZZ_CASES=10000000` for a thorough run.
    #[test]
    fn libzstd_accepts_only_what_ruzstd_accepts_and_returns_the_same_bytes() {
        let cases = std::env::var("FUZZ_CASES").ok().and_then(|cases| cases.parse().ok()).unwrap_or(5_000);
        let samples = samples(&text(40));
        let mut state = 1_u64;
        let mut below = |end: usize| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (state >> 33) as usize % end
        };
        let mut accepted = 0;
        for case in 0..cases {
            let mut input = samples[below(samples.len())].clone();
            for _ in 0..=below(2) {
                let at = below(input.len());
                input[at] ^= 1 << below(8);
            }
            if let Some(plain) = whole(&input, 16 << 10) {
                accepted += 1;
                let streamed = decoded(Decoder::streaming(DecoderLimits::MAX), &input);
                assert!(streamed == Some(plain), "case {case}, accepted: {}", streamed.is_some());
            }
        }
        assert!(accepted > cases / 100, "only {accepted} cases were compared");
    }
}
