//! What a job needs around its processes: files, secrets, an image, an account.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::job_inputs::{MAX_SOURCE_BYTES, is_sha256};
use crate::output_pattern::Placeholders;
use crate::secret::variable_fault;
use crate::{Abilities, Account, Fault, Image, JobSpec};

/// The cluster version that brought setups.
pub const SETUP_SINCE: u32 = 7;
/// Most secrets, datasets, mounts or patterns of one job.
pub const MAX_SETUP_ITEMS: usize = 64;

/// What a node sets up before a task starts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Setup {
    /// File for standard output, as a [pattern](crate::output_pattern); the agent's own if empty.
    pub output: String,
    /// File for standard error; `output` if empty.
    pub error: String,
    /// Keep what these files held before the job.
    pub append: bool,
    /// A directory that travels with the job.
    pub upload: Option<Upload>,
    /// Files of the working directory that `berth fetch` brings back, as in `.gitignore`.
    pub download: Vec<String>,
    /// Paths or URLs by name.
    pub datasets: BTreeMap<String, String>,
    /// Secrets that become variables.
    pub secrets: Vec<String>,
    /// Secrets that become files; the variable has the path.
    pub secret_files: Vec<String>,
    /// The container.
    pub image: Option<Image>,
    /// The user's account, where masters send it.
    pub account: Option<Account>,
}

/// A directory as an archive that masters keep in chunks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Upload {
    /// Where it came from, on the submitter's machine.
    pub directory: String,
    /// SHA-256 of the chunk that lists the others; empty until it is sent.
    pub index: String,
    /// SHA-256 of the archive; empty until it is sent.
    pub sha256: String,
    /// Size of the archive.
    pub bytes: u64,
}

impl Setup {
    /// True if a node has something to fetch for it.
    pub fn has_inputs(&self) -> bool {
        self.image.is_some() || self.upload.is_some() || !self.datasets.is_empty()
    }

    /// What a node must be able to do for it.
    pub fn abilities(&self) -> Abilities {
        let only_account = Self {
            account: self.account.clone(),
            ..Self::default()
        };
        Abilities {
            files: *self != only_account,
            images: self.image.is_some(),
            datasets: !self.datasets.is_empty(),
            ..Abilities::default()
        }
    }

    /// Names of all its secrets.
    pub fn secret_names(&self) -> impl Iterator<Item = &String> {
        self.secrets.iter().chain(&self.secret_files)
    }

    pub(crate) fn text_bytes(&self) -> usize {
        let mut texts = vec![&self.output, &self.error];
        texts.extend(self.download.iter().chain(self.secret_names()));
        texts.extend(self.datasets.keys().chain(self.datasets.values()));
        texts.extend(self.upload.iter().map(|upload| &upload.directory));
        if let Some(image) = &self.image {
            texts.push(&image.source);
            texts.extend(image.mounts.iter().flat_map(|m| [&m.source, &m.target]));
        }
        texts.into_iter().map(String::len).sum()
    }

    pub(crate) fn faults(&self, spec: &JobSpec, has_placeholders: bool, faults: &mut Vec<Fault>) {
        for (field, count) in [
            ("download", self.download.len()),
            ("datasets", self.datasets.len()),
            ("secrets", self.secret_names().count()),
            (
                "mounts",
                self.image.as_ref().map_or(0, |image| image.mounts.len()),
            ),
        ] {
            if count > MAX_SETUP_ITEMS {
                let hint = format!("at most {MAX_SETUP_ITEMS}");
                return faults.push(Fault::new(field, format!("{count} items"), hint));
            }
        }
        self.file_faults(spec, faults);
        for (field, names) in [
            ("secrets", &self.secrets),
            ("secret_files", &self.secret_files),
        ] {
            for name in names {
                faults.extend(variable_fault(field, name));
                if spec.env.contains_key(name)
                    || spec
                        .groups
                        .iter()
                        .flat_map(crate::GroupSpec::env)
                        .any(|(key, _)| key == name)
                    || self.secret_names().filter(|other| *other == name).count() > 1
                {
                    let what = format!("the variable `{}` is set twice", name.escape_debug());
                    faults.push(Fault::new(
                        field,
                        what,
                        "name it once in `env`, `secrets` and `secret_files`",
                    ));
                }
            }
        }
        for (name, source) in &self.datasets {
            faults.extend(variable_fault("datasets", name));
            let is_url =
                source.starts_with(|c: char| c.is_ascii_alphabetic()) && source.contains("://");
            let is_open = has_placeholders && source.starts_with(['{', '$']);
            if !(source.starts_with('/') || is_url || is_open)
                || source.len() > MAX_SOURCE_BYTES
                || source.contains(char::is_control)
            {
                let what = format!("`{}` is no source", source.escape_debug());
                let hint = format!("an absolute path or a URL of at most {MAX_SOURCE_BYTES} bytes");
                faults.push(Fault::new(format!("datasets.{name}"), what, hint));
            }
        }
        if let Some(image) = &self.image {
            image.faults(faults);
            if spec.start_now {
                faults.push(Fault::new(
                    "start_now",
                    "a job with an image waits for its import",
                    "drop one of them",
                ));
            }
        }
    }

    fn file_faults(&self, spec: &JobSpec, faults: &mut Vec<Fault>) {
        for (field, pattern) in [("output", &self.output), ("error", &self.error)] {
            if let Err(unknown) = Placeholders::default().fill(pattern) {
                let what = format!("`{}` is no placeholder", unknown.escape_debug());
                let hint = "%j job, %x name, %u user, %A array, %a index, %t rank, %N node, %n its number, %r restarts, %% for %";
                faults.push(Fault::new(field, what, hint));
            } else if pattern.ends_with('/') || pattern.contains('\0') {
                faults.push(Fault::new(
                    field,
                    "names no file",
                    "such as \"logs/%x-%j.txt\"",
                ));
            }
        }
        for pattern in &self.download {
            if pattern.is_empty()
                || pattern.starts_with('/')
                || pattern.split('/').any(|part| part == "..")
            {
                let what = format!(
                    "`{}` is not below the working directory",
                    pattern.escape_debug()
                );
                faults.push(Fault::new("download", what, "such as \"out/**\""));
            }
        }
        let Some(upload) = &self.upload else { return };
        if !spec.work_dir.is_empty() {
            faults.push(Fault::new(
                "work_dir",
                "tasks start in the directory of `upload`",
                "drop one of them",
            ));
        }
        if [&upload.index, &upload.sha256]
            .iter()
            .any(|hash| !hash.is_empty() && !is_sha256(hash))
        {
            faults.push(Fault::new(
                "upload",
                "a hash is no SHA-256",
                "64 hexadecimal digits in lower case",
            ));
        }
    }
}

impl JobSpec {
    /// The image that has to be imported before the job may be placed.
    pub fn awaited_image(&self) -> Option<&Image> {
        let image = self.setup.as_ref()?.image.as_ref()?;
        image.pinned.is_empty().then_some(image)
    }

    /// Paths and URLs of its datasets.
    pub fn dataset_sources(&self) -> impl Iterator<Item = &String> {
        self.setup.iter().flat_map(|setup| setup.datasets.values())
    }
}
