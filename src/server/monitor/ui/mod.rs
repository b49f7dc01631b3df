//! `/ui`: a read-only dashboard that polls the other endpoints.
//!
//! Its files are embedded, and its content security policy allows no other origin. `uplot/` has
//! unmodified files from version 1.6.32 of that npm package, so that building needs no npm.

/// Forbids inline code and other origins, in case a name that a client chose is not escaped.
pub(super) const CONTENT_SECURITY_POLICY: &str =
    "default-src 'self'; img-src data:; base-uri 'none'; form-action 'none'";

/// A file of the dashboard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Asset {
    pub(super) content_type: &'static str,
    pub(super) body: &'static str,
}

impl Asset {
    /// The file at a path relative to the base path.
    pub(super) fn find(path: &str) -> Option<Self> {
        const CSS: &str = "text/css; charset=utf-8";
        const JS: &str = "text/javascript; charset=utf-8";
        let (content_type, body) = match path {
            "/ui" => ("text/html; charset=utf-8", include_str!("index.html")),
            "/ui/style.css" => (CSS, include_str!("style.css")),
            "/ui/app.js" => (JS, include_str!("app.js")),
            "/ui/charts.js" => (JS, include_str!("charts.js")),
            "/ui/view.js" => (JS, include_str!("view.js")),
            "/ui/uplot.css" => (CSS, include_str!("uplot/uPlot.min.css")),
            "/ui/uplot.js" => (JS, include_str!("uplot/uPlot.iife.min.js")),
            _ => return None,
        };
        Some(Self { content_type, body })
    }
}
