//! Divides one system's value by another's, and decides whether that shows it to be better, worse or similar.

use std::fmt;

use crate::results::measure::{Caveat, Reading};
use crate::results::stats::Better;
use crate::results::units::rounded;

/// Values that differ by less than this factor count as similar.
const SIMILAR: f64 = 1.1;
/// Single runs of identical code differ by up to this factor, so a smaller difference needs repeats.
const SINGLE_RUN_NOISE: f64 = 1.25;

/// The verdict on a [`Ratio`], from the first system's point of view.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Standing {
    Better,
    Worse,
    Similar,
    /// The measurements show neither a difference nor a tie, because they are too noisy or the client limited them.
    NoVerdict,
}

impl fmt::Display for Standing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Better => "better",
            Self::Worse => "worse",
            Self::Similar => "similar",
            Self::NoVerdict => "no verdict",
        })
    }
}

/// One system's value divided by another's.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ratio {
    /// The quotient of the two values as they are printed, so that a reader can check it.
    pub text: String,
    pub standing: Standing,
}

impl Ratio {
    /// Returns `first` ÷ `second`, unless a caveat forbids it.
    pub fn of(first: &Reading, second: &Reading, better: Better) -> Option<Self> {
        let (a, b) = (first.spread, second.spread);
        if b.median <= 0.0 || first.caveats.iter().chain(&second.caveats).any(|caveat| caveat.prevents_ratio) {
            return None;
        }
        let value = rounded(a.median) / rounded(b.median);
        let is_first_ahead = (value > 1.0) == (better == Better::Higher);
        // A full warm-up could only widen a system's lead, but it could close a deficit.
        let behind = if is_first_ahead { second } else { first };
        if behind.caveats.contains(&Caveat::NOT_WARM) {
            return None;
        }
        let measures_the_client = [first, second].iter().all(|one| one.caveats.contains(&Caveat::CLIENT_BOUND));
        let repeats_overlap = a.min <= b.max && b.min <= a.max;
        let is_within = |factor: f64| (1.0 / factor..=factor).contains(&value);
        let is_similar = is_within(SIMILAR);
        // Repeats that scatter this widely show neither a difference nor a tie.
        let is_scattered = repeats_overlap && !is_similar;
        let is_close_single_run = a.count.min(b.count) == 1 && is_within(SINGLE_RUN_NOISE);
        let was_slowed = |reading: &Reading| reading.caveats.contains(&Caveat::STOLEN);
        // Stolen time may explain a deficit or a tie, but not a lead.
        let is_distorted = was_slowed(behind) || is_similar && (was_slowed(first) || was_slowed(second));
        let standing = if measures_the_client || is_close_single_run || is_scattered || is_distorted {
            Standing::NoVerdict
        } else if is_similar {
            Standing::Similar
        } else if is_first_ahead {
            Standing::Better
        } else {
            Standing::Worse
        };
        let decimals = match value {
            10.0.. => 1,
            0.1.. | ..=0.0 => 2,
            _ => (1.0 - value.log10().floor()) as usize,
        };
        Some(Self { text: format!("{value:.decimals$}"), standing })
    }
}
