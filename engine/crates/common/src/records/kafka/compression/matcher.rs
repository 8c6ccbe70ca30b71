//! A thorough search for repeated bytes, from which the encoder writes lz4 and snappy.
//!
//! The libraries for these codecs remember one position per hash, and snappy's looks back 64 KiB at most. Producers
//! may do much better: liblz4 from level 3 on, and franz-go, whose snappy refers to any earlier byte of the batch. This
//! search uses hash chains and lazy matching, as described in section 4 of RFC 1951.

use crate::platform::allocator::transient_vec;

/// The shortest match that both codecs can encode.
pub(super) const LENGTH_MIN: usize = 4;
/// An lz4 block must end with this many literals.
const END_LITERALS: usize = 5;
/// No match of an lz4 block may start in this many bytes at its end.
const END_UNMATCHED: usize = 12;
/// Maximum number of earlier positions that are compared with each position.
const CANDIDATES_MAX: usize = 256;
/// A match of this length is used without a look at the next position.
const LENGTH_GOOD: usize = 128;
const HASH_BITS_MAX: u32 = 20;

/// Bytes that repeat earlier ones.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Match {
    pub(super) distance: usize,
    pub(super) length: usize,
    /// Number of bytes that it saves.
    gain: usize,
}

/// The tables of the search, which are reused from one block to the next. They hold positions plus 1, or 0 for none.
pub(super) struct Matcher {
    /// The latest position of each hash.
    latest: Vec<u32>,
    /// For each position, the previous one with the same hash.
    previous: Vec<u32>,
}

impl Default for Matcher {
    fn default() -> Self {
        Matcher { latest: transient_vec(0), previous: transient_vec(0) }
    }
}

impl Matcher {
    /// Calls `put` with each match in `block` and the literals before it. Returns the literals after the last one.
    ///
    /// `cost` returns the encoded size of a match at a distance, or `None` if that is too far. It must not decrease.
    pub(super) fn split<'a>(
        &mut self,
        block: &'a [u8],
        cost: impl Fn(usize) -> Option<usize>,
        mut put: impl FnMut(&[u8], Match),
    ) -> &'a [u8] {
        self.link(block);
        let mut literals_start = 0;
        let mut position = 0;
        while position < block.len() {
            let mut best = self.find(block, position, &cost);
            if best.gain == 0 {
                position += 1;
                continue;
            }
            while best.length < LENGTH_GOOD {
                let next = self.find(block, position + 1, &cost);
                if next.gain <= best.gain {
                    break;
                }
                best = next;
                position += 1;
            }
            put(&block[literals_start..position], best);
            position += best.length;
            literals_start = position;
        }
        &block[literals_start..]
    }

    /// Builds the hash chains of a block.
    fn link(&mut self, block: &[u8]) {
        let bits = (block.len().max(1).ilog2() + 1).min(HASH_BITS_MAX);
        self.latest.clear();
        self.latest.resize(1 << bits, 0);
        self.previous.clear();
        for (entry, word) in (1..).zip(block.windows(LENGTH_MIN)) {
            let hash = u32::from_le_bytes([word[0], word[1], word[2], word[3]]).wrapping_mul(0x9e37_79b1);
            self.previous.push(std::mem::replace(&mut self.latest[(hash >> (32 - bits)) as usize], entry));
        }
    }

    /// Returns the match at `position` that saves the most. Its gain is 0 if there is none.
    fn find(&self, block: &[u8], position: usize, cost: impl Fn(usize) -> Option<usize>) -> Match {
        let mut best = Match::default();
        if position + END_UNMATCHED > block.len() {
            return best;
        }
        let wanted = &block[position..block.len() - END_LITERALS];
        let mut candidate = position;
        for _ in 0..CANDIDATES_MAX {
            let Some(earlier) = self.previous[candidate].checked_sub(1) else { break };
            candidate = earlier as usize;
            let distance = position - candidate;
            let (Some(cost), Some(next_byte)) = (cost(distance), wanted.get(best.length)) else { break };
            // Candidates get more distant, so only a longer match can be better.
            if block[candidate + best.length] != *next_byte {
                continue;
            }
            let length = wanted.iter().zip(&block[candidate..]).take_while(|(byte, earlier)| byte == earlier).count();
            if length >= LENGTH_MIN && length > cost + best.gain {
                best = Match { distance, length, gain: length - cost };
            }
        }
        best
    }
}
