//! A job's runtime environment: files, secrets, datasets, container image and Unix account.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::builds::BuildRecipe;
use crate::job_inputs::{MAX_SOURCE_BYTES, is_sha256};
use crate::output_pattern::OutputPlaceholders;
use crate::secret::validate_variable_name;
use crate::validation::ErrorList;
use crate::{AgentCapabilities, ContainerImage, GroupSpec, JobSpec, UnixAccount, ValidationError};

/// Maximum number of secrets, datasets, mounts or download patterns per job.
pub const MAX_SETUP_ITEMS: usize = 64;

/// Everything that a node prepares before a task starts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobEnvironment {
    /// File for standard output, as a [pattern](crate::output_pattern). If empty, the agent chooses the file.
    pub output: String,
    /// File for standard error; `output` if empty.
    pub error: String,
    /// Appends to the output files instead of truncating them.
    pub append: bool,
    /// A directory that is uploaded with the job.
    pub upload: Option<DirectoryUpload>,
    /// Patterns, as in `.gitignore`, of the files in the working directory that `berth fetch` downloads.
    pub download: Vec<String>,
    /// Paths or URLs by name.
    pub datasets: BTreeMap<String, String>,
    /// Secrets that are passed as environment variables.
    pub secrets: Vec<String>,
    /// Secrets that are written to files. The variable of the same name holds the path.
    pub secret_files: Vec<String>,
    pub image: Option<ContainerImage>,
    /// The user's Unix account, on clusters whose masters send it.
    pub account: Option<UnixAccount>,
    /// The job file's `setup`.
    #[serde(default)]
    pub build: Option<BuildRecipe>,
}

/// A directory as an archive that masters keep in chunks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DirectoryUpload {
    /// The source path on the submitter's machine.
    pub directory: String,
    /// SHA-256 of the chunk that lists the others; empty until it is sent.
    pub index: String,
    /// SHA-256 of the archive; empty until it is sent.
    pub sha256: String,
    /// Size of the archive.
    pub bytes: u64,
}

impl JobEnvironment {
    /// True if a node must fetch something before tasks can start.
    pub fn has_inputs(&self) -> bool {
        self.image.is_some() || self.upload.is_some() || !self.datasets.is_empty()
    }

    pub fn required_capabilities(&self) -> AgentCapabilities {
        // Every setting other than the account needs the `files` capability.
        let only_account = Self {
            account: self.account.clone(),
            ..Self::default()
        };
        AgentCapabilities {
            files: *self != only_account,
            images: self.image.is_some(),
            builds: self.build.is_some(),
            build_requests: self.build.iter().any(BuildRecipe::needs_current_agent),
            datasets: !self.datasets.is_empty(),
            ..AgentCapabilities::default()
        }
    }

    /// The archives that masters keep for the job.
    pub fn archives(&self) -> impl Iterator<Item = &DirectoryUpload> {
        self.upload
            .iter()
            .chain(self.build.as_ref().map(|build| &build.archive))
    }

    pub fn secret_names(&self) -> impl Iterator<Item = &String> {
        self.secrets.iter().chain(&self.secret_files)
    }

    pub(crate) fn text_bytes(&self) -> usize {
        let mut texts = vec![&self.output, &self.error];
        texts.extend(self.download.iter().chain(self.secret_names()));
        texts.extend(self.datasets.keys().chain(self.datasets.values()));
        if let Some(upload) = &self.upload {
            texts.push(&upload.directory);
        }
        if let Some(image) = &self.image {
            texts.push(&image.source);
            texts.extend(image.mounts.iter().flat_map(|m| [&m.source, &m.target]));
        }
        if let Some(build) = &self.build {
            texts.extend([
                &build.directory,
                &build.file,
                &build.script,
                &build.archive.directory,
            ]);
            texts.extend(build.inputs.iter().chain(&build.source_dirs));
            texts.extend(build.env_names.iter().chain(&build.compiled_dirs));
            texts.extend(build.read_variables.iter().chain(&build.uv_commands));
        }
        texts.into_iter().map(String::len).sum()
    }

    /// `has_placeholders` is true if the cluster's version allows placeholders in paths.
    pub(crate) fn collect_errors(
        &self,
        spec: &JobSpec,
        has_placeholders: bool,
        errors: &mut Vec<ValidationError>,
    ) {
        let mounts = self.image.as_ref().map_or(0, |image| image.mounts.len());
        for (field, count) in [
            ("download", self.download.len()),
            ("datasets", self.datasets.len()),
            ("secrets", self.secret_names().count()),
            ("mounts", mounts),
        ] {
            if count > MAX_SETUP_ITEMS {
                let hint = format!("at most {MAX_SETUP_ITEMS}");
                errors.reject(field, format!("{count} items"), hint);
                return;
            }
        }
        self.validate_files(spec, errors);
        self.validate_secrets(spec, errors);
        self.validate_datasets(has_placeholders, errors);
        if let Some(build) = &self.build {
            build.collect_errors(spec, errors);
        }
        if let Some(image) = &self.image {
            image.collect_errors(errors);
            if spec.start_now {
                errors.reject(
                    "start_now",
                    "a job with an image waits for its import",
                    "drop one of them",
                );
            }
        }
    }

    fn validate_datasets(&self, has_placeholders: bool, errors: &mut Vec<ValidationError>) {
        for (name, source) in &self.datasets {
            validate_variable_name("datasets", name, errors);
            let is_url =
                source.starts_with(|c: char| c.is_ascii_alphabetic()) && source.contains("://");
            let is_templated = has_placeholders && source.starts_with(['{', '$']);
            let has_known_form = source.starts_with('/') || is_url || is_templated;
            if !has_known_form
                || source.len() > MAX_SOURCE_BYTES
                || source.contains(char::is_control)
            {
                let problem = format!("`{}` is no source", source.escape_debug());
                let hint = format!("an absolute path or a URL of at most {MAX_SOURCE_BYTES} bytes");
                errors.reject(format!("datasets.{name}"), problem, hint);
            }
        }
    }

    fn validate_secrets(&self, spec: &JobSpec, errors: &mut Vec<ValidationError>) {
        for (field, names) in [
            ("secrets", &self.secrets),
            ("secret_files", &self.secret_files),
        ] {
            for name in names {
                validate_variable_name(field, name, errors);
                let mut group_env = spec.groups.iter().flat_map(GroupSpec::env);
                let is_in_env =
                    spec.env.contains_key(name) || group_env.any(|(key, _)| key == name);
                let is_repeated = self.secret_names().filter(|other| *other == name).count() > 1;
                if is_in_env || is_repeated {
                    let problem = format!("the variable `{}` is set twice", name.escape_debug());
                    errors.reject(
                        field,
                        problem,
                        "name it once in `env`, `secrets` and `secret_files`",
                    );
                }
            }
        }
    }

    fn validate_files(&self, spec: &JobSpec, errors: &mut Vec<ValidationError>) {
        for (field, pattern) in [("output", &self.output), ("error", &self.error)] {
            if let Err(unknown) = OutputPlaceholders::default().fill(pattern) {
                let problem = format!("`{}` is no placeholder", unknown.escape_debug());
                let hint = "%j job, %x name, %u user, %A array, %a index, %t rank, %N node, %n its number, %r restarts, %% for %";
                errors.reject(field, problem, hint);
            } else if pattern.ends_with('/') || pattern.contains('\0') {
                errors.reject(field, "names no file", "such as \"logs/%x-%j.txt\"");
            }
        }
        for pattern in &self.download {
            let leaves_directory =
                pattern.starts_with('/') || pattern.split('/').any(|part| part == "..");
            if pattern.is_empty() || leaves_directory {
                let problem = format!(
                    "`{}` is not below the working directory",
                    pattern.escape_debug()
                );
                errors.reject("download", problem, "such as \"out/**\"");
            }
        }
        let Some(upload) = &self.upload else { return };
        if !spec.work_dir.is_empty() {
            errors.reject(
                "work_dir",
                "tasks start in the directory of `upload`",
                "drop one of them",
            );
        }
        let is_malformed = |hash: &str| !hash.is_empty() && !is_sha256(hash);
        if is_malformed(&upload.index) || is_malformed(&upload.sha256) {
            errors.reject(
                "upload",
                "a hash is no SHA-256",
                "64 hexadecimal digits in lower case",
            );
        }
    }
}

impl JobSpec {
    /// The image that has to be imported before the job may be placed.
    pub fn unpinned_image(&self) -> Option<&ContainerImage> {
        let image = self.setup.as_ref()?.image.as_ref()?;
        image.pinned.is_empty().then_some(image)
    }

    /// The paths and URLs of the job's datasets.
    pub fn dataset_sources(&self) -> impl Iterator<Item = &String> {
        self.setup.iter().flat_map(|setup| setup.datasets.values())
    }
}
