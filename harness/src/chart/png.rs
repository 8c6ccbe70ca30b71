//! Rasterizes SVG charts to PNG with an embedded font, so that no system fonts are needed.
//!
//! The libraries for this account for a third of the first build, so the `png` feature is optional.

use std::sync::{Arc, OnceLock};

use resvg::{tiny_skia, usvg};

/// Pixels per CSS pixel.
const SCALE: f32 = 2.0;

/// Rasterizes a chart.
pub(super) fn from_svg(svg: &str) -> Result<Vec<u8>, String> {
    let options = usvg::Options { fontdb: Arc::clone(font_database()), ..usvg::Options::default() };
    let tree = usvg::Tree::from_str(svg, &options).map_err(|error| error.to_string())?;
    let size = tree.size().to_int_size().scale_by(SCALE).ok_or("the image is empty")?;
    let mut pixels = tiny_skia::Pixmap::new(size.width(), size.height()).ok_or("the image is empty")?;
    resvg::render(&tree, tiny_skia::Transform::from_scale(SCALE, SCALE), &mut pixels.as_mut());
    pixels.encode_png().map_err(|error| error.to_string())
}

fn font_database() -> &'static Arc<usvg::fontdb::Database> {
    static FONTS: OnceLock<Arc<usvg::fontdb::Database>> = OnceLock::new();
    FONTS.get_or_init(|| {
        let mut fonts = usvg::fontdb::Database::new();
        fonts.load_font_data(dejavu::sans_condensed::regular().to_vec());
        fonts.load_font_data(dejavu::sans_condensed::bold().to_vec());
        let family = fonts.faces().next().map(|face| face.families[0].0.clone());
        fonts.set_sans_serif_family(family.unwrap_or_default());
        Arc::new(fonts)
    })
}

#[cfg(test)]
mod tests {
    use super::from_svg;

    #[test]
    fn text_is_visible_without_installed_fonts() {
        let draw = |words: &str| {
            let text = format!("<style>{}</style><text y='20'>{words}</text>", crate::chart::PALETTE);
            from_svg(&format!("<svg xmlns='http://www.w3.org/2000/svg' width='80' height='40'>{text}</svg>"))
                .expect("a PNG")
        };
        assert_ne!(draw("Walrus"), draw(" "));
    }
}
