//! Environments that nodes build for jobs: the job file's `setup`.

use std::collections::BTreeMap;
use std::path::{Component, Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::job_inputs::is_sha256;
use crate::validation::ErrorList;
use crate::{DirectoryUpload, EnvironmentId, Epoch, JobId, JobSpec, NodeId, ValidationError};

/// A build runs, and has its log, as this attempt of the job that first needed it.
pub const BUILD_EPOCH: Epoch = Epoch(0);
pub const DEFAULT_TIMEOUT_MS: u64 = 1_800_000;
const MAX_TIMEOUT_MS: u64 = 86_400_000;
pub const MAX_RESOLUTION_BYTES: usize = 64 << 10;
/// The reason of a job that waits for a build.
pub const PENDING_REASON: &str = "Setup";
/// The reason of a job whose environment cannot be built.
pub const FAILED_REASON: &str = "SetupFailed";

/// How to build an environment. Paths are absolute, and on the submitter's machine.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BuildRecipe {
    /// The build starts in its copy of this directory.
    pub directory: String,
    /// The list of packages to install, if any.
    pub file: String,
    /// Shell commands that run afterwards.
    pub script: String,
    /// Further files and directories that the build reads.
    pub inputs: Vec<String>,
    pub timeout_ms: u64,
    /// All files of the build; empty until they are sent.
    pub archive: DirectoryUpload,
    /// Where tasks import editable packages from. A relative path starts at their working directory.
    pub source_dirs: Vec<String>,
    /// Further names in the job's `env` whose values identify the environment.
    #[serde(default)]
    pub env_names: Vec<String>,
    /// The job may run without what cannot be built. `None` allows that on a cluster that began before 0.6.0.
    #[serde(default)]
    pub allow_fallback: Option<bool>,
    /// The local packages that compile something.
    #[serde(default)]
    pub compiled_dirs: Vec<String>,
    /// The names of the variables that the archive's build files may read.
    #[serde(default)]
    pub read_variables: Vec<String>,
    /// The lines that run uv in the shell scripts that the job's commands name.
    #[serde(default)]
    pub uv_commands: Vec<String>,
    /// Set by the leader. `None` builds as 0.5.0 does.
    #[serde(default)]
    pub build_request: Option<BuildRequest>,
}

/// What a job's commands, variables and resources ask of its build. All of it is part of the environment's identity.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BuildRequest {
    /// What to install from `uv.lock`, in order; uv's defaults if empty.
    pub syncs: Vec<UvSync>,
    /// The variables that may change what is built. Placeholders of the job are not expanded.
    pub variables: BTreeMap<String, String>,
    /// The job has GPUs, so the build is told of the node's.
    pub for_gpus: bool,
    /// The build fails unless it has all of this, and every extension in `compiled_dirs`.
    pub is_required: bool,
}

/// One run of `uv sync`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UvSync {
    /// Where uv looks for the project, relative to the directory of `uv.lock`.
    pub directory: String,
    /// Options such as `--extra=fast`.
    pub options: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PackageManager {
    Uv,
    Pip,
    Conda,
}

impl BuildRecipe {
    /// The tool that reads `file`.
    pub fn package_manager(&self) -> Option<PackageManager> {
        let file = Path::new(&self.file);
        let name = file.file_name()?.to_str()?;
        match file.extension()?.to_str()? {
            "lock" if file.ends_with("uv.lock") => Some(PackageManager::Uv),
            "lock" if name.starts_with("requirements") => Some(PackageManager::Pip),
            "txt" | "in" => Some(PackageManager::Pip),
            "yml" | "yaml" => Some(PackageManager::Conda),
            _ => None,
        }
    }

    /// The directory of `uv.lock`, or else the one in which a script would look for it.
    pub fn uv_root(&self) -> &Path {
        match (self.package_manager(), Path::new(&self.file).parent()) {
            (Some(PackageManager::Uv), Some(parent)) => parent,
            _ => Path::new(&self.directory),
        }
    }

    /// True if the first build chooses versions, which the others must get.
    pub fn needs_resolution(&self) -> bool {
        self.package_manager()
            .is_some_and(|manager| manager != PackageManager::Uv)
    }

    pub(crate) fn needs_release_0_6(&self) -> bool {
        self.build_request.is_some() || self.allow_fallback.is_some() || !self.env_names.is_empty()
    }

    /// True if an agent of 0.5.0 would silently build less than the job asks for.
    pub fn needs_current_agent(&self) -> bool {
        self.build_request
            .as_ref()
            .is_some_and(|request| !request.syncs.is_empty() || !self.compiled_dirs.is_empty())
    }

    /// Returns one of the recipe's paths relative to the archive's root.
    pub fn in_archive<'p>(&self, path: &'p str) -> &'p str {
        let below = path.strip_prefix(self.archive.directory.as_str());
        below.unwrap_or(path).trim_start_matches('/')
    }

    pub(crate) fn collect_errors(&self, spec: &JobSpec, errors: &mut Vec<ValidationError>) {
        if self.file.is_empty() && self.script.trim().is_empty() {
            errors.reject(
                "setup",
                "there is nothing to build",
                "give a `file`, a `script`, or both",
            );
        } else if !self.file.is_empty() && self.package_manager().is_none() {
            let problem = format!(
                "`{}` is no known list of packages",
                self.file.escape_debug()
            );
            let hint =
                "uv.lock, requirements.txt or environment.yml; commands go into `setup.script`";
            errors.reject("setup", problem, hint);
        }
        if self.script.contains('\0') {
            errors.reject("setup.script", "it has a NUL character", "remove it");
        }
        if let Some(name) = self.env_names.iter().find(|name| name.contains('=')) {
            let problem = format!("`{:.64}` is no name", name.escape_debug().to_string());
            errors.reject("setup.env", problem, "give its value in the job's `env`");
        }
        if !(1_000..=MAX_TIMEOUT_MS).contains(&self.timeout_ms) {
            errors.reject("setup.timeout", "out of range", "from 1s to 24h");
        }
        let archive = &self.archive;
        let has_hashes = is_sha256(&archive.index) && is_sha256(&archive.sha256);
        if !has_hashes && *archive != DirectoryUpload::default() {
            errors.reject(
                "setup",
                "a hash is no SHA-256",
                "64 hexadecimal digits in lower case",
            );
        }
        if spec.start_now {
            errors.reject(
                "start_now",
                "a job with `setup` waits for its build",
                "drop one of them",
            );
        }
        if spec.pods.is_some() {
            errors.reject("setup", "pods run in their own images", "drop it");
        }
    }
}

/// Removes `.` and `..` from an absolute path without following links, as they would resolve in an archive.
pub fn normalise_path(path: &Path) -> PathBuf {
    let mut normal = PathBuf::new();
    for part in path.components() {
        if part == Component::ParentDir {
            normal.pop();
        } else {
            normal.push(part);
        }
    }
    normal
}

impl JobSpec {
    pub fn build_recipe(&self) -> Option<&BuildRecipe> {
        self.setup.as_ref()?.build.as_ref()
    }

    /// The environment that the job's nodes must have. Masters set it once the job's image is known.
    pub fn environment_id(&self) -> Option<EnvironmentId> {
        self.groups.first()?.needs.environment_id
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BuildResult {
    pub environment: EnvironmentId,
    /// The versions that were installed, if the recipe leaves them open. Only agents interpret this.
    pub resolution: String,
    pub failure: Option<BuildFailure>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BuildFailure {
    pub reason: String,
    /// True if another try or another node may succeed.
    pub node_fault: bool,
}

/// A change of an environment on a node. Stored in the log, so variants are append-only.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BuildUpdate {
    Start {
        node: NodeId,
        job: JobId,
    },
    Ended {
        node: NodeId,
        result: BuildResult,
    },
    /// The node no longer has the environment.
    Evicted {
        node: NodeId,
        environment: EnvironmentId,
    },
    /// Ends the pause after a failure, or the build of a lost node.
    Reset {
        node: NodeId,
        environment: EnvironmentId,
    },
}
