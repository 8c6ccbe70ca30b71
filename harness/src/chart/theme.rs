//! The colour palette. Each system has one hue in all charts, based on the colour-blind-safe Okabe–Ito palette. Every
//! colour has a dark-mode counterpart.

use plotters::style::RGBColor;

/// A colour and its dark-mode counterpart.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Tone {
    light: (u8, u8, u8),
    dark: (u8, u8, u8),
}

impl Tone {
    const fn new(light: u32, dark: u32) -> Self {
        Self { light: split(light), dark: split(dark) }
    }

    /// Returns the colour to draw with. The rules from [`dark_css`] replace it in dark mode.
    pub(crate) fn rgb(self) -> RGBColor {
        RGBColor(self.light.0, self.light.1, self.light.2)
    }

    /// Returns the light colour in CSS notation.
    pub(crate) fn hex(self) -> String {
        hex(self.light)
    }

    /// Returns the dark-mode colour in CSS notation.
    pub(crate) fn dark_hex(self) -> String {
        hex(self.dark)
    }
}

const fn split(rgb: u32) -> (u8, u8, u8) {
    ((rgb >> 16) as u8, (rgb >> 8) as u8, rgb as u8)
}

fn hex((r, g, b): (u8, u8, u8)) -> String {
    format!("#{r:02X}{g:02X}{b:02X}")
}

/// The background.
pub(crate) const PAPER: Tone = Tone::new(0xFF_FF_FF, 0x15_1A_21);
/// Titles, values, dots.
pub(crate) const INK: Tone = Tone::new(0x1B_1F_24, 0xE8_EC_F1);
/// Axis labels, notes.
pub(crate) const MUTED: Tone = Tone::new(0x50_59_63, 0xA6_B0_BC);
/// Grid lines.
pub(crate) const GRID: Tone = Tone::new(0xE3_E7_EB, 0x2B_33_3D);
/// Axes.
pub(crate) const AXIS: Tone = Tone::new(0x8A_93_9D, 0x6B_76_83);
/// The ceiling.
pub(crate) const CEILING: Tone = Tone::new(0x6A_73_7E, 0x93_9E_AB);

const WALRUS: Tone = Tone::new(0x00_72_B2, 0x4F_AE_E6);
const KAFKA: Tone = Tone::new(0xD5_5E_00, 0xF5_8F_4A);
const ROCKSDB: Tone = Tone::new(0x00_9E_73, 0x3F_C6_9D);
const UPSTREAM: Tone = Tone::new(0xC0_65_9B, 0xE2_98_C4);
const REDIS: Tone = Tone::new(0x9C_1F_4B, 0xF0_7F_A5);
const VALKEY: Tone = Tone::new(0x5B_4B_B5, 0xA9_9D_F5);
const NATS: Tone = Tone::new(0x00_80_8A, 0x4F_C9_D2);
const NISSHI: Tone = Tone::new(0x8A_50_20, 0xD0_9A_6A);
const OTHER: Tone = Tone::new(0x7F_6A_00, 0xD9_BF_4E);

/// Returns the colour of a system.
pub(crate) fn of_system(system: &str) -> Tone {
    match system {
        "walrus" | "walrus-embedded" | "walrus-kafka" => WALRUS,
        "kafka" | "kafka-java" => KAFKA,
        "rocksdb" => ROCKSDB,
        "upstream" => UPSTREAM,
        "redis" => REDIS,
        "valkey" => VALKEY,
        "nats" => NATS,
        "nisshi" => NISSHI,
        "raw" | "null" => CEILING,
        _ => OTHER,
    }
}

/// Returns the CSS rules for dark mode. They select elements by their light colour, so that the drawing remains plain
/// SVG for viewers without CSS support.
pub(crate) fn dark_css() -> String {
    let systems = [WALRUS, KAFKA, ROCKSDB, UPSTREAM, REDIS, VALKEY, NATS, NISSHI, OTHER];
    let tones = [PAPER, INK, MUTED, GRID, AXIS, CEILING].into_iter().chain(systems);
    let rules = tones.map(|tone| {
        let (light, dark) = (tone.hex(), tone.dark_hex());
        format!("[fill=\"{light}\"]{{fill:{dark}}}[stroke=\"{light}\"]{{stroke:{dark}}}")
    });
    format!("@media (prefers-color-scheme:dark){{{}}}", rules.collect::<String>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_and_deployments_of_one_system_share_its_colour() {
        assert_eq!(of_system("walrus"), of_system("walrus-embedded"));
        assert_eq!(of_system("walrus"), of_system("walrus-kafka"));
        assert_eq!(of_system("kafka"), of_system("kafka-java"));
        let different =
            ["walrus", "kafka", "rocksdb", "upstream", "redis", "valkey", "nats", "nisshi", "raw"].map(of_system);
        for (i, tone) in different.iter().enumerate() {
            assert!(!different[..i].contains(tone));
        }
    }
}
