//! Container images. An import pins an image with the user's permissions, and each node then fetches it by the pinned
//! reference.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::PoisonError;

use berth_agent_core::PrepareError;
use berth_proto::channel::is_loopback;
use berth_types::image::ImageReference;
use berth_types::{ImageSource, UnixAccount};
use serde_json::json;

use super::store::{ItemGuard, disk_error};
use super::{NodeCache, registry};
use crate::checkpoint::files;
use crate::checkpoint::hash_cache::FileVersion;
use crate::impersonate::{as_account, open_regular};
use crate::launch::container::{ContainerRuntime, RuntimeKind};

/// SHA-256 of image files, keyed by the reader's uid and the file's version.
pub(super) type ImageHashCache = BTreeMap<(Option<u32>, FileVersion), String>;
const MAX_HASHES: usize = 1_000;

/// The type of image file that a runtime reads.
struct ImageFormat {
    name: &'static str,
    magic_offset: u64,
    magic: &'static [u8],
}

fn image_format(kind: RuntimeKind) -> ImageFormat {
    match kind {
        RuntimeKind::Apptainer => ImageFormat {
            name: "sif",
            magic_offset: 32,
            magic: b"SIF_MAGIC",
        },
        RuntimeKind::Podman => ImageFormat {
            name: "oci-archive",
            magic_offset: 257,
            magic: b"ustar",
        },
        RuntimeKind::Enroot => ImageFormat {
            name: "sqsh",
            magic_offset: 0,
            magic: b"hsqs",
        },
    }
}

/// The file size according to the image's header, to detect a truncated copy.
fn declared_size(kind: RuntimeKind, file: &File) -> Option<u64> {
    let read_u64 = |offset| {
        let mut bytes = [0; 8];
        file.read_exact_at(&mut bytes, offset).ok()?;
        Some(u64::from_le_bytes(bytes))
    };
    match kind {
        // The SIF header's data offset and data size.
        RuntimeKind::Apptainer => read_u64(112)?.checked_add(read_u64(120)?),
        // The SquashFS superblock's `bytes_used`.
        RuntimeKind::Enroot => read_u64(40),
        RuntimeKind::Podman => None,
    }
}

fn open_as(account: Option<&UnixAccount>, path: &str) -> Result<File, PrepareError> {
    as_account(account, || open_regular(path.as_ref()))
        .flatten()
        .map_err(PrepareError::job_error)
}

impl NodeCache {
    pub(crate) fn runtime(&self) -> Result<&ContainerRuntime, PrepareError> {
        self.config
            .runtime
            .as_ref()
            .ok_or_else(|| PrepareError::node_error("this node has no container runtime"))
    }

    /// Imports an image into the cluster, and returns its pinned reference.
    pub(crate) fn import(
        &self,
        source: &str,
        account: Option<&UnixAccount>,
    ) -> Result<String, PrepareError> {
        let is_dir = |path: &str| as_account(account, || Path::new(path).is_dir()).unwrap_or(false);
        let pinned = match ImageSource::parse(source) {
            Some(ImageSource::Registry(image)) => {
                let credentials = registry::find_credentials(&image.registry, account);
                self.resolve_digest(&image, credentials.as_deref())?
                    .to_string()
            }
            Some(ImageSource::Path(path)) if !is_dir(path) => {
                format!("sha256:{}", self.hash_image_file(path, account)?)
            }
            // A digest is already pinned, and a directory cannot be.
            _ => source.to_owned(),
        };
        self.get_or_fetch(source, &pinned, account)?;
        Ok(pinned)
    }

    /// Links the image file into `task_mount` and returns its path. `None` for a directory image, which is used in
    /// place.
    pub(crate) fn image(
        &self,
        source: &str,
        pinned: &str,
        account: Option<&UnixAccount>,
        task_mount: &Path,
    ) -> Result<Option<PathBuf>, PrepareError> {
        let Some(entry) = self.get_or_fetch(source, pinned, account)? else {
            return Ok(None);
        };
        let link = task_mount.join(&entry.id);
        std::fs::hard_link(entry.path(), &link).map_err(disk_error)?;
        Ok(Some(link))
    }

    /// Returns the image's item in the store, or `None` for a directory image.
    fn get_or_fetch(
        &self,
        source: &str,
        pinned: &str,
        account: Option<&UnixAccount>,
    ) -> Result<Option<ItemGuard<'_>>, PrepareError> {
        let parsed = ImageSource::parse(pinned);
        match parsed.ok_or_else(|| PrepareError::job_error("it names no image"))? {
            ImageSource::Registry(image) => {
                let format = image_format(self.runtime()?.kind).name;
                let name = format!("{format}:{}:{image}", std::env::consts::ARCH);
                self.obtain_item(name, None, |dest| self.pull(&image, account, dest))
                    .map(Some)
            }
            ImageSource::Digest(sha256) => {
                // Runs only if no other node has the file.
                let copy = |dest: &Path| {
                    // The user gave only the digest, so there is no path to copy from.
                    if source == pinned {
                        return Err(PrepareError::node_error(
                            "no node has an image file with this digest; name the file, or docker://REPOSITORY@DIGEST",
                        ));
                    }
                    let file = open_as(account, source)?;
                    let bytes = file.metadata().map_err(PrepareError::job_error)?.len();
                    self.store.evict_to_fit(bytes, bytes)?;
                    File::create(dest)
                        .and_then(|mut dest| std::io::copy(&mut file.take(bytes), &mut dest))
                        .map(drop)
                        .map_err(disk_error)
                };
                self.obtain_item(format!("image:{sha256}"), Some(sha256), copy)
                    .map(Some)
            }
            ImageSource::Path(dir) => {
                let find_shell = || Path::new(dir).join("bin/sh").symlink_metadata();
                if let Err(error) = as_account(account, find_shell).flatten() {
                    let reason = format!("it is no root file system with bin/sh: {error}");
                    return Err(PrepareError::job_error(reason));
                }
                Ok(None)
            }
        }
    }

    /// Checks an image file's format and size, and returns its SHA-256.
    fn hash_image_file(
        &self,
        path: &str,
        account: Option<&UnixAccount>,
    ) -> Result<String, PrepareError> {
        let file = open_as(account, path)?;
        let kind = self.runtime()?.kind;
        let ImageFormat {
            name: format,
            magic_offset,
            magic,
        } = image_format(kind);
        let mut header = vec![0; magic.len()];
        if file.read_exact_at(&mut header, magic_offset).is_err() || header != magic {
            // A node error, because a node with another runtime may accept the file.
            return Err(PrepareError::node_error(format!(
                "it is no image in the format of this node's runtime ({format})"
            )));
        }
        let metadata = file.metadata().map_err(PrepareError::job_error)?;
        if let Some(declared) = declared_size(kind, &file)
            && declared > metadata.len()
        {
            return Err(PrepareError::job_error(format!(
                "it has {} of its {declared} bytes: copy or build it again",
                metadata.len()
            )));
        }
        self.store.check_size(metadata.len())?;

        let reader_uid = account.map(|account| account.uid);
        let key = (reader_uid, FileVersion::from(&metadata));
        let lock_hashes = || {
            self.image_hashes
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
        };
        if let Some(cached) = lock_hashes().get(&key) {
            return Ok(cached.clone());
        }
        let sha256 = files::digest(&file).map_err(PrepareError::job_error)?;
        let mut hashes = lock_hashes();
        if hashes.len() >= MAX_HASHES {
            hashes.clear();
        }
        hashes.insert(key, sha256.clone());
        Ok(sha256)
    }

    /// Downloads an image from its registry to `dest`, in the format of this node's runtime.
    fn pull(
        &self,
        image: &ImageReference,
        account: Option<&UnixAccount>,
        dest: &Path,
    ) -> Result<(), PrepareError> {
        let runtime = self.runtime()?;
        let scratch = self.store.temp_dir()?;
        let dir = scratch.path();
        let use_http = is_loopback(&image.registry);
        let credentials = registry::find_credentials(&image.registry, account);
        let logins = auth_file(&image.registry, credentials);
        std::fs::write(dir.join("logins"), logins.to_string()).map_err(disk_error)?;

        let mut pull = Self::command(&runtime.program, dir);
        match runtime.kind {
            RuntimeKind::Apptainer => {
                pull.args(["--silent", "pull", "--disable-cache", "--authfile=logins"])
                    .args(use_http.then_some("--no-https"));
                pull.args(["image", &image.to_string()])
                    .env("APPTAINER_CONFIGDIR", dir);
            }
            RuntimeKind::Podman => {
                pull = Self::command("skopeo", dir);
                pull.arg("--tmpdir")
                    .arg(dir)
                    .args(["copy", "--quiet", "--authfile=logins"])
                    .args(use_http.then_some("--src-tls-verify=false"));
                pull.args([&image.to_string(), "oci-archive:image"]);
            }
            RuntimeKind::Enroot => {
                let source = format!(
                    "docker://{}#{}:{}",
                    registry::api_host(image),
                    image.repository,
                    image.version
                );
                pull.args(["import", "--output", "image", &source])
                    .envs(use_http.then_some(("ENROOT_ALLOW_HTTP", "y")));
                for kind in ["RUNTIME", "CACHE", "DATA", "TEMP"] {
                    pull.env(format!("ENROOT_{kind}_PATH"), dir);
                }
            }
        }
        pull.env("PATH", runtime.search_path());
        self.run_as_puller(pull, dir, "")?;

        std::fs::rename(dir.join("image"), dest).map_err(disk_error)?;
        // The pull account controls `dir`, and could use a link to make the agent read any file.
        if dest.is_symlink() {
            return Err(PrepareError::job_error(
                "the pull left a link instead of an image",
            ));
        }
        Ok(())
    }
}

/// Builds a registry credentials file in Docker's format.
fn auth_file(registry: &str, login: Option<String>) -> serde_json::Value {
    let mut auths = json!({});
    if let Some(login) = login {
        auths[registry] = json!({ "auth": login });
        // Apptainer looks for Docker Hub under its old name.
        if registry == "docker.io" {
            auths["https://index.docker.io/v1/"] = json!({ "auth": login });
        }
    }
    json!({ "auths": auths })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn docker_hub_login_is_listed_under_both_names() {
        let auths = |registry, login: Option<&str>| {
            auth_file(registry, login.map(String::from))["auths"].clone()
        };
        let login = json!({ "auth": "x" });
        let both = json!({ "docker.io": login, "https://index.docker.io/v1/": login });
        assert_eq!(auths("docker.io", Some("x")), both);
        assert_eq!(auths("nvcr.io", Some("x")), json!({ "nvcr.io": login }));
        assert_eq!(auths("docker.io", None), json!({}));
    }
}
