//! The console's files, which are embedded in the binary.

/// Allows only the console's own files and data. Without inline script, and with trusted types, a record that contains
/// markup cannot run even if the console has a bug.
pub(super) const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
                                 connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
                                 require-trusted-types-for 'script'";

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Asset {
    name: &'static str,
    pub content: &'static str,
}

macro_rules! embed {
    ($dir:literal: $($name:literal),*) => { [$(Asset { name: $name, content: include_str!(concat!($dir, $name)) }),*] };
}

static ASSETS: &[Asset] = &embed!(
    "console/":
    "index.html",
    "icon.svg",
    "style.css",
    "main.js",
    "dom.js",
    "format.js",
    "chart.js",
    "overview.js",
    "topics.js",
    "messages.js",
    "search.js",
    "groups.js",
    "events.js",
    "runbook.js"
);

/// The guides that have the problems' runbooks. A user of the image or the wheel has no other copy.
static GUIDES: &[Asset] = &embed!("../../../docs/": "runbooks.md", "security.md", "transactions.md");

/// Returns the file that is served at `path`.
pub(super) fn find(path: &str) -> Option<&'static Asset> {
    let name = if path == "/" { "index.html" } else { path.strip_prefix("/console/")? };
    ASSETS.iter().chain(GUIDES).find(|asset| asset.name == name)
}

impl Asset {
    pub(super) fn content_type(&self) -> &'static str {
        match self.name.rsplit('.').next() {
            Some("html") => "text/html; charset=utf-8",
            Some("css") => "text/css; charset=utf-8",
            Some("md") => "text/plain; charset=utf-8",
            Some("svg") => "image/svg+xml",
            _ => "text/javascript; charset=utf-8",
        }
    }
}
