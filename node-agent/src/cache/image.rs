//! Images: pinned with a user's rights when a job is imported, and got by what they are pinned to on each node.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::PoisonError;

use berth_agent_core::PrepareFault;
use berth_proto::channel::is_loopback;
use berth_types::image::Reference;
use berth_types::{Account, ImageSource};
use serde_json::json;

use super::store::{Turn, of_disk};
use super::{NodeCache, registry};
use crate::checkpoint::files;
use crate::impersonate::{acting, open_plain};
use crate::launch::container::{Kind, Runtime};

/// By who has read the file, and its device, inode, size and time of change.
pub(super) type Hashes = BTreeMap<(Option<u32>, [u64; 3], [i64; 2]), String>;
const MAX_HASHES: usize = 1_000;

/// What a runtime's image files are called, and what stands where in them.
fn format_of(kind: Kind) -> (&'static str, usize, &'static [u8]) {
    match kind {
        Kind::Apptainer => ("sif", 32, b"SIF_MAGIC"),
        Kind::Podman => ("oci-archive", 257, b"ustar"),
        Kind::Enroot => ("sqsh", 0, b"hsqs"),
    }
}

/// How long an image file is by its header, to tell one whose copy has broken off.
fn stated_bytes(kind: Kind, file: &File) -> Option<u64> {
    let number = |at| {
        let mut bytes = [0; 8];
        file.read_exact_at(&mut bytes, at).ok()?;
        Some(u64::from_le_bytes(bytes))
    };
    match kind {
        // Offset and size of the data.
        Kind::Apptainer => number(112)?.checked_add(number(120)?),
        Kind::Enroot => number(40),
        Kind::Podman => None,
    }
}

fn open_as(account: Option<&Account>, path: &str) -> Result<File, PrepareFault> {
    acting(account, || open_plain(path.as_ref()))
        .flatten()
        .map_err(PrepareFault::of_job)
}

impl NodeCache {
    pub(crate) fn runtime(&self) -> Result<&Runtime, PrepareFault> {
        self.keys
            .runtime
            .as_ref()
            .ok_or_else(|| PrepareFault::of_node("this node has no container runtime"))
    }

    /// Brings an image into the cluster. Returns what it is pinned to.
    pub(crate) fn import(
        &self,
        source: &str,
        account: Option<&Account>,
    ) -> Result<String, PrepareFault> {
        let pinned = match ImageSource::parse(source) {
            Some(ImageSource::Registry(image)) => self
                .resolve(&image, registry::login(&image.registry, account).as_deref())?
                .to_string(),
            Some(ImageSource::Path(path))
                if !acting(account, || Path::new(path).is_dir()).unwrap_or(false) =>
            {
                format!("sha256:{}", self.hash_of(path, account)?)
            }
            _ => source.to_owned(),
        };
        self.get(source, &pinned, account)?;
        Ok(pinned)
    }

    /// The image's file in a task's task mount; `None` for a directory, which is used where it is.
    pub(crate) fn image(
        &self,
        source: &str,
        pinned: &str,
        account: Option<&Account>,
        task_mount: &Path,
    ) -> Result<Option<PathBuf>, PrepareFault> {
        let Some(turn) = self.get(source, pinned, account)? else {
            return Ok(None);
        };
        let link = task_mount.join(&turn.id);
        std::fs::hard_link(turn.path(), &link).map_err(of_disk)?;
        Ok(Some(link))
    }

    fn get(
        &self,
        source: &str,
        pinned: &str,
        account: Option<&Account>,
    ) -> Result<Option<Turn<'_>>, PrepareFault> {
        match ImageSource::parse(pinned).ok_or_else(|| PrepareFault::of_job("it names no image"))? {
            ImageSource::Registry(image) => {
                let name = format!(
                    "{}:{}:{image}",
                    format_of(self.runtime()?.kind).0,
                    std::env::consts::ARCH
                );
                self.obtain(name, None, |to| self.pull(&image, account, to))
                    .map(Some)
            }
            ImageSource::Digest(sha256) => {
                let copy = |to: &Path| {
                    if source == pinned {
                        return Err(PrepareFault::of_node(
                            "no node has an image file with this digest; name the file, or docker://REPOSITORY@DIGEST",
                        ));
                    }
                    let file = open_as(account, source)?;
                    let bytes = file.metadata().map_err(PrepareFault::of_job)?.len();
                    self.items.make_room(bytes, bytes)?;
                    File::create(to)
                        .and_then(|mut to| std::io::copy(&mut file.take(bytes), &mut to))
                        .map(drop)
                        .map_err(of_disk)
                };
                self.obtain(format!("image:{sha256}"), Some(sha256), copy)
                    .map(Some)
            }
            ImageSource::Path(dir) => {
                let shell =
                    acting(account, || Path::new(dir).join("bin/sh").symlink_metadata()).flatten();
                shell.map(|_| None).map_err(|error| {
                    PrepareFault::of_job(format!("it is no root file system with bin/sh: {error}"))
                })
            }
        }
    }

    fn hash_of(&self, path: &str, account: Option<&Account>) -> Result<String, PrepareFault> {
        let file = open_as(account, path)?;
        let (format, at, magic) = format_of(self.runtime()?.kind);
        let mut found = vec![0; magic.len()];
        if file.read_exact_at(&mut found, at as u64).is_err() || found != magic {
            return Err(PrepareFault::of_node(format!(
                "it is no image in the format of this node's runtime ({format})"
            )));
        }
        let found = file.metadata().map_err(PrepareFault::of_job)?;
        if let Some(stated) =
            stated_bytes(self.runtime()?.kind, &file).filter(|bytes| *bytes > found.len())
        {
            return Err(PrepareFault::of_job(format!(
                "it has {} of its {stated} bytes: copy or build it again",
                found.len()
            )));
        }
        self.items.check_size(found.len())?;
        let key = (
            account.map(|account| account.uid),
            [found.dev(), found.ino(), found.len()],
            [found.ctime(), found.ctime_nsec()],
        );
        let hashes = || self.hashes.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(known) = hashes().get(&key) {
            return Ok(known.clone());
        }
        let sha256 = files::digest(&file).map_err(PrepareFault::of_job)?;
        let mut hashes = hashes();
        if hashes.len() >= MAX_HASHES {
            hashes.clear();
        }
        hashes.insert(key, sha256.clone());
        Ok(sha256)
    }

    fn pull(
        &self,
        image: &Reference,
        account: Option<&Account>,
        to: &Path,
    ) -> Result<(), PrepareFault> {
        let (runtime, scratch) = (self.runtime()?, self.items.scratch()?);
        let (dir, is_plain) = (scratch.path(), is_loopback(&image.registry));
        let logins = logins(&image.registry, registry::login(&image.registry, account));
        std::fs::write(dir.join("logins"), logins.to_string()).map_err(of_disk)?;
        let mut pull = Self::command(&runtime.program, dir);
        match runtime.kind {
            Kind::Apptainer => {
                pull.args(["--silent", "pull", "--disable-cache", "--authfile=logins"])
                    .args(is_plain.then_some("--no-https"));
                pull.args(["image", &image.to_string()])
                    .env("APPTAINER_CONFIGDIR", dir);
            }
            Kind::Podman => {
                pull = Self::command("skopeo", dir);
                pull.arg("--tmpdir")
                    .arg(dir)
                    .args(["copy", "--quiet", "--authfile=logins"])
                    .args(is_plain.then_some("--src-tls-verify=false"));
                pull.args([&image.to_string(), "oci-archive:image"]);
            }
            Kind::Enroot => {
                let source = format!(
                    "docker://{}#{}:{}",
                    registry::host_of(image),
                    image.repository,
                    image.version
                );
                pull.args(["import", "--output", "image", &source])
                    .envs(is_plain.then_some(("ENROOT_ALLOW_HTTP", "y")));
                pull.envs(
                    ["RUNTIME", "CACHE", "DATA", "TEMP"]
                        .map(|kind| (format!("ENROOT_{kind}_PATH"), dir)),
                );
            }
        }
        pull.env("PATH", runtime.path());
        self.run(pull, dir, "")?;
        std::fs::rename(dir.join("image"), to).map_err(of_disk)?;
        match to.is_symlink() {
            true => Err(PrepareFault::of_job(
                "the pull has left a link, and no image",
            )),
            false => Ok(()),
        }
    }
}

/// A file of logins as Docker writes it.
fn logins(registry: &str, login: Option<String>) -> serde_json::Value {
    // Apptainer looks for Docker Hub under its old name.
    let old = (registry == "docker.io").then_some("https://index.docker.io/v1/");
    let names = [registry].into_iter().chain(old);
    let auths =
        names.filter_map(|name| Some((name.to_owned(), json!({ "auth": login.as_ref()? }))));
    json!({ "auths": serde_json::Map::from_iter(auths) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn docker_hub_has_its_login_under_both_names() {
        let auths = |registry, login: Option<&str>| {
            logins(registry, login.map(String::from))["auths"].clone()
        };
        let login = json!({ "auth": "x" });
        let both = json!({ "docker.io": login, "https://index.docker.io/v1/": login });
        assert_eq!(auths("docker.io", Some("x")), both);
        assert_eq!(auths("nvcr.io", Some("x")), json!({ "nvcr.io": login }));
        assert_eq!(auths("docker.io", None), json!({}));
    }
}
