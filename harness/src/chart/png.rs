//! Rasterizes SVG charts to PNG with an embedded font, so that no system fonts are needed.
//!
//! The libraries for this are slow to compile, so the `png` feature is optional.

use resvg::tiny_skia;
use resvg::usvg::{self, Font, FontData, FontKey, FontResolver};

/// Pixels per CSS pixel.
const SCALE: f32 = 2.0;

const REGULAR: FontKey = FontKey(0);
const BOLD: FontKey = FontKey(1);

/// Rasterizes a chart.
pub(super) fn from_svg(svg: &str) -> Result<Vec<u8>, String> {
    let resolvers = usvg::Resolvers { font: &EmbeddedFonts, ..usvg::Resolvers::default() };
    let tree = usvg::Tree::from_str(svg, &usvg::Options::default(), &resolvers).map_err(|error| error.to_string())?;
    let size = tree.size().to_int_size().scale_by(SCALE).ok_or("the image is empty")?;
    let mut pixels = tiny_skia::Pixmap::new(size.width(), size.height()).ok_or("the image is empty")?;
    resvg::render(&tree, tiny_skia::Transform::from_scale(SCALE, SCALE), &mut pixels.as_mut());
    pixels.encode_png().map_err(|error| error.to_string())
}

/// Sets all text in one embedded family, whatever family the chart asks for.
struct EmbeddedFonts;

impl FontResolver for EmbeddedFonts {
    fn select_font(&self, font: &Font) -> Option<FontKey> {
        Some(if font.weight() > 500 { BOLD } else { REGULAR })
    }

    fn select_fallback(&self, _: char, _: &Font, used: &[FontKey]) -> Option<FontKey> {
        [REGULAR, BOLD].into_iter().find(|key| !used.contains(key))
    }

    fn load(&self, key: FontKey) -> Option<FontData> {
        let data = if key == BOLD { dejavu::sans_condensed::bold() } else { dejavu::sans_condensed::regular() };
        Some(FontData::new(data, 0))
    }
}

#[cfg(test)]
mod tests {
    use super::from_svg;

    #[test]
    fn text_is_visible_without_installed_fonts() {
        let draw = |words: &str| {
            let text = format!("<style>{}</style><text y='20'>{words}</text>", crate::chart::style_sheet());
            from_svg(&format!("<svg xmlns='http://www.w3.org/2000/svg' width='80' height='40'>{text}</svg>"))
                .expect("a PNG")
        };
        assert_ne!(draw("Walrus"), draw(" "));
    }
}
