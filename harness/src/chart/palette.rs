//! The colours of the page and the charts, for a light and a dark background.

use plotters::style::RGBColor;

use crate::results::verdict::Verdict;

/// A colour in both schemes, as `0xRRGGBB`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Tone {
    class: &'static str,
    light: u32,
    dark: u32,
}

impl Tone {
    /// Walrus, Kafka and `RocksDB`.
    pub const MAIN: [Self; 3] = [
        Self::new("walrus", 0x0b_72_c4, 0x4f_ae_ee),
        Self::new("kafka", 0xe0_71_1c, 0xf5_97_4f),
        Self::new("rocksdb", 0x0f_9c_78, 0x3f_c6_9d),
    ];
    /// All other systems take these in turn.
    pub const OTHERS: [Self; 5] = [
        Self::new("other0", 0x7b_5b_d0, 0xa9_9d_f5),
        Self::new("other1", 0x00_93_9f, 0x4f_c9_d2),
        Self::new("other2", 0xc5_54_8f, 0xe2_98_c4),
        Self::new("other3", 0x9a_7b_00, 0xd9_bf_4e),
        Self::new("other4", 0x8a_50_20, 0xd0_9a_6a),
    ];
    pub const LIMIT: Self = Self::new("limit", 0x8a_93_9d, 0x7d_88_94);
    pub(super) const PAPER: Self = Self::new("paper", 0xff_ff_ff, 0x16_1b_22);
    pub(super) const INK: Self = Self::new("ink", 0x17_1c_23, 0xe8_ec_f1);
    pub(super) const MUTED: Self = Self::new("muted", 0x57_61_6d, 0xa0_ab_b8);
    pub(super) const RULE: Self = Self::new("rule", 0xdf_e3_e8, 0x2d_35_40);
    const BETTER: Self = Self::new("better", 0x08_72_4f, 0x56_d6_a5);
    pub(super) const WORSE: Self = Self::new("worse", 0xc0_24_24, 0xff_8a_80);

    const fn new(class: &'static str, light: u32, dark: u32) -> Self {
        Self { class, light, dark }
    }

    fn all() -> impl Iterator<Item = Self> {
        let rest = [Self::LIMIT, Self::PAPER, Self::INK, Self::MUTED, Self::RULE, Self::BETTER, Self::WORSE];
        Self::MAIN.into_iter().chain(Self::OTHERS).chain(rest)
    }

    /// Returns the colour of a ratio's verdict.
    pub fn of_verdict(verdict: Option<Verdict>) -> Self {
        match verdict {
            Some(Verdict::Better) => Self::BETTER,
            Some(Verdict::Worse) => Self::WORSE,
            Some(Verdict::NoDifferenceFound) | None => Self::MUTED,
        }
    }

    /// Returns the class in the [`style_sheet`] that gives HTML this colour.
    pub fn class(self) -> &'static str {
        self.class
    }

    /// Returns the colour to draw with.
    pub(super) fn rgb(self) -> RGBColor {
        let [_, red, green, blue] = self.light.to_be_bytes();
        RGBColor(red, green, blue)
    }
}

/// Returns the CSS that the page and the images share.
///
/// `plotters` writes colours as attributes and has no classes. Charts are therefore drawn in the light scheme, and the
/// dark scheme selects their elements by those attributes.
pub fn style_sheet() -> String {
    let light: String =
        Tone::all().map(|Tone { class, light, .. }| format!(".{class}{{color:#{light:06x}}}")).collect();
    let dark_rules = |Tone { class, light, dark }| {
        let paint = |property| format!("[{property}='#{light:06X}']{{{property}:#{dark:06x}}}");
        format!(".{class}{{color:#{dark:06x}}}{}{}\n", paint("fill"), paint("stroke"))
    };
    let dark: String = Tone::all().map(dark_rules).collect();
    let font = "svg text{font-family:system-ui,Segoe UI,Roboto,Helvetica,Arial,sans-serif}";
    format!("{light}\n{font}\n@media (prefers-color-scheme:dark){{\n{dark}}}\n")
}
