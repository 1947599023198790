//! The built page, which `make page` writes from `ui/web/src`.

use std::sync::LazyLock;

use axum::http::HeaderMap;
use axum::response::Response;
use bytes::Bytes;
use flate2::Compression;

use super::reply::{Packed, Refusal};

macro_rules! built {
    ($name:literal, $kind:literal) => {{
        let bytes = Bytes::from_static(include_bytes!(concat!("../web/dist/", $name)));
        (
            $name,
            Packed::new(
                concat!($kind, "; charset=utf-8"),
                bytes,
                Compression::default(),
            ),
        )
    }};
}

static FILES: LazyLock<[(&str, Packed); 5]> = LazyLock::new(|| {
    [
        built!("index.html", "text/html"),
        built!("index.js", "text/javascript"),
        built!("style.css", "text/css"),
        built!("terminal.js", "text/javascript"),
        built!("licences.txt", "text/plain"),
    ]
});

pub(super) fn answer(path: &str, asked: &HeaderMap) -> Result<Response, Refusal> {
    let path = if path.is_empty() { "index.html" } else { path };
    let found = FILES.iter().find(|(name, _)| *name == path);
    Ok(found
        .ok_or_else(Refusal::unknown)?
        .1
        .clone()
        .response(asked))
}
