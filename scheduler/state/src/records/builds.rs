//! The environments that unfinished jobs need, and their builds on nodes.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_codec::RecordLayout;
use berth_types::{EnvironmentId, JobId, JobSpec, NodeId};
use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};

use super::{Job, Node, State, persistent};
use crate::codec::short_hash;

/// For a job without a `BuildRequest`, the variables with these prefixes are part of its environment's identity.
const TOOL_PREFIXES: [&str; 4] = ["UV_", "PIP_", "CONDA_", "MAMBA_"];
const FIRST_PAUSE_MS: u64 = 5_000;
const MAX_PAUSE_MS: u64 = 3_600_000;

pub type BuildPhases = BTreeMap<EnvironmentId, BuildPhase>;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct EnvironmentRecord {
    /// The versions that the first successful build has chosen.
    pub resolution: Option<Arc<str>>,
    #[serde(with = "persistent::map")]
    pub builds: OrdMap<NodeId, NodeBuild>,
    /// Derived. The record is dropped with the last of these.
    #[serde(skip)]
    pub jobs: OrdSet<JobId>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeBuild {
    pub phase: BuildPhase,
    pub since_ms: u64,
    /// The job under which the node keeps the log. It may have ended.
    pub job: JobId,
    /// Failures in a row.
    pub failures: u32,
    /// The reason for the latest pause.
    pub error: String,
}

/// Stored in snapshots, so variants are append-only.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum BuildPhase {
    Building,
    Ready,
    /// The node is avoided for a while, after a failure or an eviction.
    Paused,
    /// The node may try again.
    Missing,
}

/// Where the log of a build is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BuildLog {
    pub node: NodeId,
    pub job: JobId,
}

impl NodeBuild {
    pub fn is_pause_over(&self, now_ms: u64) -> bool {
        let factor = 4_u64.saturating_pow(self.failures.saturating_sub(1));
        // A clock that was set back ends the pause too.
        now_ms.abs_diff(self.since_ms) >= FIRST_PAUSE_MS.saturating_mul(factor).min(MAX_PAUSE_MS)
    }
}

impl EnvironmentRecord {
    pub fn nodes_in(&self, phase: BuildPhase) -> impl Iterator<Item = NodeId> {
        let builds = self
            .builds
            .iter()
            .filter(move |(_, build)| build.phase == phase);
        builds.map(|(node, _)| *node)
    }

    pub fn has_node_in(&self, phase: BuildPhase) -> bool {
        self.nodes_in(phase).next().is_some()
    }
}

impl Node {
    pub fn has_environment(&self, id: EnvironmentId) -> bool {
        self.environments.get(&id) == Some(&BuildPhase::Ready)
    }
}

/// `None` without a recipe, or while the image is not pinned. The directory that the files came from does not count.
pub(crate) fn environment_id_of(spec: &JobSpec) -> Option<EnvironmentId> {
    let recipe = spec.build_recipe()?;
    if spec.unpinned_image().is_some() {
        return None;
    }
    let image = spec.setup.as_ref()?.image.as_ref();
    let mut parts = vec![
        spec.user.as_str(),
        image.map_or("", |image| image.pinned.as_str()),
        recipe.archive.sha256.as_str(),
        recipe.in_archive(&recipe.directory),
        recipe.in_archive(&recipe.file),
        recipe.script.as_str(),
    ];
    let bytes = if let Some(request) = &recipe.build_request {
        let compiled = recipe.compiled_dirs.iter();
        parts.extend(compiled.map(|dir| recipe.in_archive(dir)));
        berth_codec::to_vec(RecordLayout::Growing, &(parts, request))
    } else {
        for (name, value) in spec.env.iter() {
            if TOOL_PREFIXES.iter().any(|prefix| name.starts_with(prefix)) {
                parts.extend([name.as_str(), value.as_str()]);
            }
        }
        berth_codec::to_vec(RecordLayout::Growing, &parts)
    };
    Some(EnvironmentId(short_hash(&bytes) as u64))
}

impl State {
    pub fn environment_of(&self, job: &Job) -> Option<&EnvironmentRecord> {
        self.environments.get(&job.spec.environment_id()?)
    }

    /// The build that has failed the job, or else the one that is most likely to keep it waiting.
    pub fn build_log(&self, job: &Job) -> Option<BuildLog> {
        if let Some(log) = &job.failed_build {
            return Some(**log);
        }
        let builds = self.environment_of(job)?.builds.iter();
        let (node, build) = builds.max_by_key(|(_, build)| {
            (
                build.phase == BuildPhase::Building,
                build.phase != BuildPhase::Ready,
            )
        })?;
        Some(BuildLog {
            node: *node,
            job: build.job,
        })
    }

    /// True if a node builds an environment, or has one that other nodes still build, perhaps for the same gang.
    pub fn awaits_builds(&self, node: &Node) -> bool {
        node.environments.iter().any(|(id, phase)| {
            let record = self.environments.get(id);
            matches!(phase, BuildPhase::Building | BuildPhase::Ready)
                && record.is_some_and(|record| record.has_node_in(BuildPhase::Building))
        })
    }

    pub(crate) fn set_build(&mut self, id: EnvironmentId, node: NodeId, build: NodeBuild) {
        if let Some(record) = self.node_mut(node) {
            Arc::make_mut(&mut record.environments).insert(id, build.phase);
        }
        if let Some(record) = self.environments.get_mut(&id) {
            record.builds.insert(node, build);
        }
    }

    /// Forgets the environments of a machine that is gone.
    pub(crate) fn drop_builds_on(&mut self, node: NodeId) {
        for id in Vec::from_iter(self.environments.keys().copied()) {
            self.environments[&id].builds.remove(&node);
        }
        if let Some(record) = self.node_mut(node) {
            record.environments = Arc::default();
        }
    }

    pub(crate) fn index_environment(&mut self, job: &Job) {
        if let Some(id) = job.spec.environment_id() {
            self.environments.entry(id).or_default().jobs.insert(job.id);
        }
    }

    pub(super) fn unindex_environment(&mut self, job: &Job) {
        let Some(id) = job.spec.environment_id() else {
            return;
        };
        let Some(record) = self.environments.get_mut(&id) else {
            return;
        };
        record.jobs.remove(&job.id);
        if !record.jobs.is_empty() {
            return;
        }
        let nodes = Vec::from_iter(record.builds.keys().copied());
        self.environments.remove(&id);
        for node in nodes {
            if let Some(node) = self.node_mut(node) {
                Arc::make_mut(&mut node.environments).remove(&id);
            }
        }
    }

    /// Copies the phases to the nodes, and clears the jobs, which are then indexed again.
    pub(super) fn reset_environments(&mut self) {
        for (id, record) in self.environments.clone() {
            self.environments[&id].jobs.clear();
            for (node, build) in record.builds {
                self.set_build(id, node, build);
            }
        }
    }
}
