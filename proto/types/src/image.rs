//! Container images and their bind mounts.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::ValidationError;
use crate::job_inputs::is_sha256;
use crate::validation::ErrorList;

/// The default registry.
pub const DOCKER_HUB: &str = "docker.io";

/// The container that a job's tasks run in.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerImage {
    /// The image as the user specified it; see [`ImageSource`].
    pub source: String,
    /// The exact image that `source` resolved to on import, so that all ranks and attempts run the same one. Empty
    /// until then.
    pub pinned: String,
    pub mounts: Vec<BindMount>,
}

/// A host file or directory that is mounted into a container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BindMount {
    /// Path on the node.
    pub source: String,
    /// Path in the container.
    pub target: String,
    pub read_only: bool,
}

/// The ways to name an image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ImageSource<'a> {
    /// `docker://[REGISTRY/]REPOSITORY[:TAG][@DIGEST]`.
    Registry(ImageReference),
    /// An absolute path: an image file, or a directory.
    Path(&'a str),
    /// `sha256:HEX`: an image file that some node has.
    Digest(&'a str),
}

/// An image in a registry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImageReference {
    /// `host[:port]`.
    pub registry: String,
    /// Such as `library/python`.
    pub repository: String,
    /// A tag, or `sha256:HEX`.
    pub version: String,
}

impl<'a> ImageSource<'a> {
    /// Returns `None` if `text` has none of the supported forms.
    pub fn parse(text: &'a str) -> Option<Self> {
        if let Some(hex) = text.strip_prefix("sha256:") {
            return is_sha256(hex).then_some(Self::Digest(hex));
        }
        match text.strip_prefix("docker://") {
            Some(rest) => ImageReference::parse(rest).map(Self::Registry),
            None => (text.starts_with('/') && !text.contains('\0')).then_some(Self::Path(text)),
        }
    }
}

impl ImageReference {
    fn parse(text: &str) -> Option<Self> {
        let is_valid_part = |word: &str, extra_chars: &str| {
            let is_allowed = |c: char| c.is_ascii_alphanumeric() || extra_chars.contains(c);
            word.starts_with(|c: char| c.is_ascii_alphanumeric() || c == '_')
                && word.chars().all(is_allowed)
        };
        let (name, digest) = match text.split_once('@') {
            Some((name, digest)) => (name, Some(digest)),
            None => (text, None),
        };
        // As in Docker, the first component is a registry only if it looks like a host.
        let (registry, path) = match name.split_once('/') {
            Some((host, rest)) if host.contains(['.', ':']) || host == "localhost" => (host, rest),
            _ => (DOCKER_HUB, name),
        };
        let (repository, tag) = path.split_once(':').unwrap_or((path, "latest"));

        let is_valid = is_valid_part(registry, ".-:")
            && repository.split('/').all(|part| is_valid_part(part, "._-"))
            && is_valid_part(tag, "._-")
            && digest.is_none_or(|digest| digest.strip_prefix("sha256:").is_some_and(is_sha256));
        is_valid.then(|| Self {
            registry: registry.to_owned(),
            repository: if registry == DOCKER_HUB && !repository.contains('/') {
                // Docker Hub keeps its official images under `library/`.
                format!("library/{repository}")
            } else {
                repository.to_owned()
            },
            version: digest.unwrap_or(tag).to_owned(),
        })
    }
}

impl fmt::Display for ImageReference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let is_digest = self.version.contains(':');
        let separator = if is_digest { '@' } else { ':' };
        write!(
            f,
            "docker://{}/{}{separator}{}",
            self.registry, self.repository, self.version
        )
    }
}

impl fmt::Display for BindMount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mode = if self.read_only { "ro" } else { "rw" };
        write!(f, "{}:{}:{mode}", self.source, self.target)
    }
}

impl ContainerImage {
    pub(crate) fn collect_errors(&self, errors: &mut Vec<ValidationError>) {
        if ImageSource::parse(&self.source).is_none() {
            let problem = format!("`{}` names no image", self.source.escape_debug());
            let hint = "docker://REPOSITORY:TAG, the path of an image file or directory, or sha256: and 64 hexadecimal digits";
            errors.reject("image", problem, hint);
        }
        for mount in &self.mounts {
            for path in [&mount.source, &mount.target] {
                // Container runtimes use these characters as separators in mount options.
                if !path.starts_with('/') || path.contains([':', ',', '\0', '\n']) {
                    let problem = format!("`{}` cannot be mounted", path.escape_debug());
                    errors.reject("mounts", problem, "an absolute path without `:` and `,`");
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn canonical(text: &str) -> Option<String> {
        ImageReference::parse(text).map(|reference| reference.to_string())
    }

    #[test]
    fn references_parse_like_docker() {
        assert_eq!(
            canonical("python").unwrap(),
            "docker://docker.io/library/python:latest"
        );
        assert_eq!(
            canonical("team/train:2.1-cuda").unwrap(),
            "docker://docker.io/team/train:2.1-cuda"
        );
        // A digest overrides the tag.
        let digest = format!("sha256:{}", "a".repeat(64));
        assert_eq!(
            canonical(&format!("localhost:5000/a:1@{digest}")),
            Some(format!("docker://localhost:5000/a@{digest}"))
        );
    }

    #[test]
    fn malformed_references_are_rejected() {
        for bad in [
            "",
            "a b",
            "-x",
            "a/../b",
            "a:",
            "a@sha256:12",
            "a:1?x=\"",
            "r.example/",
        ] {
            assert_eq!(canonical(bad), None, "{bad}");
        }
    }
}
