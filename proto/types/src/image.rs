//! Images of containers, and what is mounted into them.

use serde::{Deserialize, Serialize};

use crate::Fault;
use crate::job_inputs::is_sha256;

/// Where an image without a registry comes from.
pub const DOCKER_HUB: &str = "docker.io";

/// The container that a job's tasks run in.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Image {
    /// As the user names it: see [`ImageSource`].
    pub source: String,
    /// What that was when the job was imported, so that all ranks and attempts run the same. Empty before.
    pub pinned: String,
    /// Files of the node inside it.
    pub mounts: Vec<Mount>,
}

/// A file or directory of the node inside a container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mount {
    /// On the node.
    pub source: String,
    /// In the container.
    pub target: String,
    /// Nothing can be written there.
    pub read_only: bool,
}

/// The ways to name an image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ImageSource<'a> {
    /// `docker://[REGISTRY/]REPOSITORY[:TAG][@DIGEST]`.
    Registry(Reference),
    /// An absolute path: an image file, or a directory.
    Path(&'a str),
    /// `sha256:HEX`: an image file that some node has.
    Digest(&'a str),
}

/// An image in a registry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reference {
    /// `host[:port]`.
    pub registry: String,
    /// Such as `library/python`.
    pub repository: String,
    /// A tag, or `sha256:HEX`.
    pub version: String,
}

impl<'a> ImageSource<'a> {
    /// `None` if it is none of them.
    pub fn parse(text: &'a str) -> Option<Self> {
        if let Some(hex) = text.strip_prefix("sha256:") {
            return is_sha256(hex).then_some(Self::Digest(hex));
        }
        match text.strip_prefix("docker://") {
            Some(rest) => Reference::parse(rest).map(Self::Registry),
            None => (text.starts_with('/') && !text.contains('\0')).then_some(Self::Path(text)),
        }
    }
}

impl Reference {
    fn parse(text: &str) -> Option<Self> {
        let is_word = |word: &str, more: &str| {
            word.starts_with(|c: char| c.is_ascii_alphanumeric() || c == '_')
                && word
                    .chars()
                    .all(|c| c.is_ascii_alphanumeric() || more.contains(c))
        };
        let (name, digest) = text
            .split_once('@')
            .map_or((text, None), |(name, digest)| (name, Some(digest)));
        let (registry, name) = match name.split_once('/') {
            Some((host, rest)) if host.contains(['.', ':']) || host == "localhost" => (host, rest),
            _ => (DOCKER_HUB, name),
        };
        let (repository, tag) = name.split_once(':').unwrap_or((name, "latest"));
        let is_sound = is_word(registry, ".-:")
            && repository
                .split('/')
                .chain([tag])
                .all(|part| is_word(part, "._-"))
            && digest.is_none_or(|digest| digest.strip_prefix("sha256:").is_some_and(is_sha256));
        is_sound.then(|| Self {
            registry: registry.to_owned(),
            repository: match registry == DOCKER_HUB && !repository.contains('/') {
                true => format!("library/{repository}"),
                false => repository.to_owned(),
            },
            version: digest.unwrap_or(tag).to_owned(),
        })
    }
}

impl std::fmt::Display for Reference {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let before = if self.version.contains(':') { '@' } else { ':' };
        write!(
            f,
            "docker://{}/{}{before}{}",
            self.registry, self.repository, self.version
        )
    }
}

impl std::fmt::Display for Mount {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mode = if self.read_only { "ro" } else { "rw" };
        write!(f, "{}:{}:{mode}", self.source, self.target)
    }
}

impl Image {
    pub(crate) fn faults(&self, faults: &mut Vec<Fault>) {
        if ImageSource::parse(&self.source).is_none() {
            let what = format!("`{}` names no image", self.source.escape_debug());
            let hint = "docker://REPOSITORY:TAG, the path of an image file or directory, or sha256: and 64 hexadecimal digits";
            faults.push(Fault::new("image", what, hint));
        }
        let paths = self
            .mounts
            .iter()
            .flat_map(|mount| [&mount.source, &mount.target]);
        // Runtimes separate mounts and their parts by these.
        let is_bad =
            |path: &&String| !path.starts_with('/') || path.contains([':', ',', '\0', '\n']);
        for path in paths.filter(is_bad) {
            let what = format!("`{}` cannot be mounted", path.escape_debug());
            faults.push(Fault::new(
                "mounts",
                what,
                "an absolute path without `:` and `,`",
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn references_are_read_as_docker_reads_them() {
        let full = |text: &str| Reference::parse(text).map(|found| found.to_string());
        assert_eq!(
            full("python").unwrap(),
            "docker://docker.io/library/python:latest"
        );
        assert_eq!(
            full("team/train:2.1-cuda").unwrap(),
            "docker://docker.io/team/train:2.1-cuda"
        );
        let digest = format!("sha256:{}", "a".repeat(64));
        assert_eq!(
            full(&format!("localhost:5000/a:1@{digest}")),
            Some(format!("docker://localhost:5000/a@{digest}"))
        );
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
            assert_eq!(full(bad), None, "{bad}");
        }
    }
}
