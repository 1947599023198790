//! The identity and accounting of a Kubernetes workload.
//!
//! Released bridges and masters exchange and store them as one string, with a line for each field. Only this module
//! knows that encoding.

use serde::{Deserialize, Serialize};

use crate::JobSpec;
use crate::host::truncate_utf8;

const MAX_ENCODED_BYTES: usize = 1_000;
/// One line each for the gang, the queue, the team and the QOS.
const ENCODED_LINES: usize = 4;

/// The queue, team and QOS that pods specify.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PodAccounting {
    pub queue: Option<String>,
    pub team: Option<String>,
    pub qos: Option<String>,
}

impl PodAccounting {
    /// Takes each unspecified name from `fallback`.
    pub fn fill_from(&mut self, fallback: &Self) {
        self.queue = self.queue.take().or_else(|| fallback.queue.clone());
        self.team = self.team.take().or_else(|| fallback.team.clone());
        self.qos = self.qos.take().or_else(|| fallback.qos.clone());
    }

    /// True if every name that `pod` specifies is the same here.
    pub fn covers(&self, pod: &Self) -> bool {
        (pod.queue.is_none() || pod.queue == self.queue)
            && (pod.team.is_none() || pod.team == self.team)
            && (pod.qos.is_none() || pod.qos == self.qos)
    }
}

/// The gang whose later pods may take over a job's placements. Empty if no takeover is allowed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub struct PodWorkload {
    /// The bridge's key for the gang. It begins with its owner's `API/RESOURCE/NAME`.
    pub gang: String,
    pub accounting: PodAccounting,
}

impl PodWorkload {
    /// Truncates names that are too long to be stored.
    pub fn new(gang: &str, accounting: PodAccounting) -> Self {
        if gang.is_empty() {
            return Self::default();
        }
        // Further lines would be decoded as the accounting fields.
        let gang = gang.lines().next().unwrap_or_default().to_owned();
        let mut text = Self { gang, accounting }.encode();
        truncate_utf8(&mut text, MAX_ENCODED_BYTES);
        text.trim_end().into()
    }

    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    pub fn encode(&self) -> String {
        let PodAccounting { queue, team, qos } = &self.accounting;
        let mut text = self.gang.clone();
        for name in [queue, team, qos] {
            text.push('\n');
            text.push_str(name.as_deref().unwrap_or_default());
        }
        text.trim_end_matches('\n').to_owned()
    }

    /// The `API/RESOURCE/NAME` of the Kubernetes object that owns the pods.
    fn owner(&self) -> Option<&str> {
        let (end, _) = self.gang.match_indices('/').nth(2)?;
        Some(&self.gang[..end])
    }
}

impl From<&str> for PodWorkload {
    fn from(text: &str) -> Self {
        let mut lines = text.trim_end_matches('\n').splitn(ENCODED_LINES, '\n');
        let mut next = || {
            lines
                .next()
                .filter(|line| !line.is_empty())
                .map(String::from)
        };
        Self {
            gang: next().unwrap_or_default(),
            accounting: PodAccounting {
                queue: next(),
                team: next(),
                qos: next(),
            },
        }
    }
}

impl From<String> for PodWorkload {
    fn from(text: String) -> Self {
        text.as_str().into()
    }
}

impl From<PodWorkload> for String {
    fn from(workload: PodWorkload) -> Self {
        workload.encode()
    }
}

impl JobSpec {
    /// True for pods that a placed gang is waiting for.
    pub fn completes_gang(&self) -> bool {
        self.pods.as_ref().is_some_and(|pods| pods.completes_gang)
    }

    /// True if this job adds missing pods to the workload of `other`, in any of its parts or stages.
    pub fn completes_workload_of(&self, other: &Self) -> bool {
        let (Some(pods), Some(placed)) = (&self.pods, &other.pods) else {
            return false;
        };
        if !pods.completes_gang
            || pods.cluster != placed.cluster
            || pods.namespace != placed.namespace
        {
            return false;
        }
        match (pods.workload.owner(), placed.workload.owner()) {
            (Some(owner), Some(placed_owner)) => owner == placed_owner,
            // Bridges before 0.4.0 send no workload, but name the job after its owner.
            _ => self.name == other.name,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pods::JobPods;

    #[test]
    fn workloads_keep_their_released_encoding() {
        for text in ["", "gang", "gang\nq", "gang\n\n\nhigh", "gang\nq\nt\nhigh"] {
            assert_eq!(PodWorkload::from(text).encode(), text);
        }
        let accounting = PodAccounting {
            team: Some("vision".into()),
            ..PodAccounting::default()
        };
        assert_eq!(PodWorkload::from("gang\n\nvision").accounting, accounting);
        assert!(PodWorkload::new("", accounting).is_empty());
    }

    #[test]
    fn missing_pods_complete_only_their_own_workload() {
        let spec = |name: &str, workload: &str| {
            let pods = JobPods {
                completes_gang: true,
                workload: workload.into(),
                ..JobPods::default()
            };
            JobSpec {
                name: name.into(),
                ..pods.into_job()
            }
        };
        let missing = spec("train", "batch/jobs/train//1/uid");
        // The owner decides, whatever the job's name.
        assert!(missing.completes_workload_of(&spec("renamed", "batch/jobs/train//0/uid\nq")));
        assert!(!missing.completes_workload_of(&spec("train", "ray.io/rayclusters/train///")));
        // Without a workload, the name decides.
        assert!(missing.completes_workload_of(&spec("train", "")));
        assert!(!missing.completes_workload_of(&spec("other", "")));
    }
}
