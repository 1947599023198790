//! Which jobs a node takes, whatever room it has.

use serde::{Deserialize, Serialize};

/// Most users that a node may be kept for.
pub const MAX_NODE_USERS: usize = 16;

/// What an agent can do beyond starting a program.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Abilities {
    /// Output files, uploads and secrets. An agent of 0.1.0 would start the job without them.
    pub files: bool,
    /// It has a container runtime.
    pub images: bool,
    /// It has a program that fetches datasets.
    pub datasets: bool,
    /// It checks whether replicas are ready.
    #[serde(default)]
    pub services: bool,
    /// It runs batch jobs.
    #[serde(default)]
    pub scripts: bool,
}

/// A node's side.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Admission {
    /// It takes jobs of these users alone; of everybody if empty.
    pub users: Vec<String>,
    /// What it can do.
    pub abilities: Abilities,
    /// See [`Kubelet::picks_gpus`](crate::pods::Kubelet::picks_gpus).
    #[serde(default)]
    pub only_pods: bool,
    /// See [`Kubelet::selectors`](crate::pods::Kubelet::selectors).
    #[serde(default)]
    pub pod_selectors: Vec<u64>,
}

/// A job's side. Masters derive it from the job.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Needs {
    /// The job's user, if some node is kept for that user. Otherwise empty, so that equal jobs of different users are planned as one
    /// shape.
    pub user: String,
    /// What the node must be able to do.
    pub abilities: Abilities,
    /// The [selector](crate::pods::PodRef::selector) of its pods; 0 if it has none.
    #[serde(default)]
    pub pod_selector: u64,
    /// Its queue or reservation no longer has any of the nodes that it requests.
    #[serde(default)]
    pub outside_queue: bool,
}

/// The only user of an agent that runs in a pod. No account has such a name, so masters of any release send it no job.
pub const ONLY_PODS: &str = "(pods)";

impl Admission {
    /// True if both take the same jobs, pods apart.
    pub fn is_like(&self, other: &Self) -> bool {
        (&self.users, self.abilities, self.only_pods)
            == (&other.users, other.abilities, other.only_pods)
    }

    /// Why the node does not take such a job; `None` if it does.
    pub fn refusal(&self, needs: &Needs) -> Option<&'static str> {
        let (has, wanted) = (self.abilities, needs.abilities);
        if needs.outside_queue {
            Some("the requested nodes have left the job's queue or reservation")
        } else if needs.pod_selector != 0 {
            let is_out = self
                .pod_selectors
                .binary_search(&needs.pod_selector)
                .is_err();
            is_out.then_some("ruled out for its pods, as `kubectl describe pod` tells")
        } else if self.users == [ONLY_PODS] {
            Some("it takes only pods, since its agent runs in a pod")
        } else if self.only_pods {
            Some("it takes pods alone, since a device plugin hands out its GPUs")
        } else if !self.users.is_empty() && !self.users.contains(&needs.user) {
            Some("the agent is not root, and takes jobs of its own account alone")
        } else if wanted.files && !has.files {
            Some("the agent is too old for output files, uploads, secrets, datasets and images")
        } else if wanted.images && !has.images {
            Some("no container runtime is installed (Apptainer, podman or enroot)")
        } else if wanted.datasets && !has.datasets {
            Some("no program fetches datasets (`store.fetch_dataset` of the agent)")
        } else if wanted.services && !has.services {
            Some("the agent is too old for services and roles")
        } else if wanted.scripts && !has.scripts {
            Some("the agent is too old for Slurm's jobs, or `berth` is not installed beside it")
        } else {
            None
        }
    }
}
