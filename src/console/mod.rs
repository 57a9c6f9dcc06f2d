//! Static assets of the web console, embedded in the binary without a build step.
//!
//! The console reads all data from the HTTP API with the logged-in user's permissions.

use std::sync::LazyLock;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::digest;

const HTML: &str = "text/html";
const SCRIPT: &str = "text/javascript";
const STYLE: &str = "text/css";
const IMAGE: &str = "image/svg+xml";

/// Media types of the assets, without parameters.
pub(crate) const MEDIA_TYPES: &[&str] = &[SCRIPT, STYLE, IMAGE];

/// Forbids external resources, inline code and string-to-HTML conversion.
pub(crate) const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src 'self'; \
     frame-ancestors 'none'; base-uri 'none'; form-action 'none'; require-trusted-types-for 'script'; trusted-types 'none'";

/// An embedded file.
pub(crate) struct Asset {
    name: &'static str,
    media_type: &'static str,
    pub(crate) text: &'static str,
    /// Quoted hash of `text`.
    pub(crate) etag: String,
}

impl Asset {
    fn new(name: &'static str, media_type: &'static str, text: &'static str) -> Self {
        let hash = digest::digest(&digest::SHA256, text.as_bytes());
        let etag = format!("\"{}\"", URL_SAFE_NO_PAD.encode(hash.as_ref().get(..18).unwrap_or_default()));
        Asset { name, media_type, text, etag }
    }

    /// Returns the `Content-Type` header value.
    pub(crate) fn content_type(&self) -> String {
        format!("{}; charset=utf-8", self.media_type)
    }
}

/// The HTML entry point.
pub(crate) static PAGE: LazyLock<Asset> =
    LazyLock::new(|| Asset::new("index.html", HTML, include_str!("assets/index.html")));

macro_rules! assets {
    ($($name:literal $media_type:ident),* $(,)?) => {
        vec![$(Asset::new($name, $media_type, include_str!(concat!("assets/", $name)))),*]
    };
}

static ASSETS: LazyLock<Vec<Asset>> = LazyLock::new(|| {
    assets![
        "api.js" SCRIPT, "audit.js" SCRIPT, "changes.js" SCRIPT, "charts.js" SCRIPT, "clock.js" SCRIPT,
        "console.js" SCRIPT, "controls.js" SCRIPT, "create.js" SCRIPT, "dead-letters.js" SCRIPT,
        "deletion.js" SCRIPT, "dialog.js" SCRIPT, "dom.js" SCRIPT, "evict.js" SCRIPT, "fields.js" SCRIPT,
        "filter-input.js" SCRIPT, "format.js" SCRIPT, "group-head.js" SCRIPT, "group-state.js" SCRIPT,
        "group-tools.js" SCRIPT, "group.js" SCRIPT, "history.js" SCRIPT, "invisible.js" SCRIPT,
        "json.js" SCRIPT, "key-search.js" SCRIPT, "key.js" SCRIPT, "lag.js" SCRIPT, "live.js" SCRIPT,
        "login.js" SCRIPT, "map.js" SCRIPT, "members.js" SCRIPT, "memory.js" SCRIPT, "messages.js" SCRIPT,
        "migrations.js" SCRIPT, "model.js" SCRIPT, "next-step.js" SCRIPT, "ordering.js" SCRIPT,
        "outcome.js" SCRIPT, "overview.js" SCRIPT, "paging.js" SCRIPT, "payloads.js" SCRIPT,
        "pending.js" SCRIPT, "problems.js" SCRIPT, "resize.js" SCRIPT, "retention.js" SCRIPT,
        "retry.js" SCRIPT, "search-range.js" SCRIPT, "shard-search.js" SCRIPT, "skip.js" SCRIPT,
        "status.js" SCRIPT, "streams.js" SCRIPT, "tabs.js" SCRIPT, "times.js" SCRIPT, "update.js" SCRIPT,
        "urls.js" SCRIPT, "values.js" SCRIPT, "verdict.js" SCRIPT,
        "base.css" STYLE, "pages.css" STYLE, "map.css" STYLE,
        "icon.svg" IMAGE,
    ]
});

/// Looks up an asset by file name.
pub(crate) fn asset(name: &str) -> Option<&'static Asset> {
    ASSETS.iter().find(|asset| asset.name == name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn embeds_all_files_and_resolves_all_imports() {
        let directory = concat!(env!("CARGO_MANIFEST_DIR"), "/src/console/assets");
        let mut found: Vec<_> = std::fs::read_dir(directory)
            .unwrap()
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .collect();
        found.sort();
        let mut served: Vec<_> = ASSETS.iter().map(|asset| asset.name).chain([PAGE.name]).collect();
        served.sort_unstable();
        assert_eq!(found, served);
        let mut imports = 0;
        for asset in ASSETS.iter() {
            for (at, before) in asset.text.match_indices(" from \"./") {
                let name = asset.text[at + before.len()..].split('"').next().unwrap();
                assert!(super::asset(name).is_some(), "{} imports {name}", asset.name);
                imports += 1;
            }
        }
        assert!(imports > 20, "{imports}");
    }

    #[test]
    fn assets_use_no_external_resources_or_html_injection() {
        for asset in ASSETS.iter().chain([&*PAGE]) {
            for banned in [
                "innerHTML",
                "outerHTML",
                "insertAdjacentHTML",
                "document.write",
                "eval(",
                "https://",
                "@import url",
                "@import \"",
                "style=",
            ] {
                assert!(!asset.text.contains(banned), "{}: {banned}", asset.name);
            }
            let text = asset.text.replace("http://www.w3.org/2000/svg", "");
            assert!(!text.contains("http://"), "{}", asset.name);
        }
    }
}
