//! From Kubernetes' JSON to the little that matters here. The API server has validated it, so what is absent is empty.

pub(crate) mod affinity;
pub(crate) mod amounts;
mod api;
pub(crate) mod cel;
pub(crate) mod claim;
pub(crate) mod hints;
pub(crate) mod node;
pub(crate) mod node_constraints;
pub(crate) mod owner;
pub(crate) mod pod;
mod rendezvous;
pub(crate) mod spark;
pub(crate) mod volume;
pub(crate) mod workload;

use serde_json::Value;

/// Namespace and name.
pub(crate) type Name = (String, String);

/// What a bridge watches.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[expect(missing_docs, reason = "`resource` tells what they are")]
pub enum Kind {
    Pod,
    Node,
    Volume,
    VolumeClaim,
    StorageClass,
    Claim,
    Slice,
    DeviceClass,
    Job,
    JobSet,
    LeaderWorkerSet,
    PodGroup,
    Coscheduling,
    Volcano,
    PyTorchJob,
    TfJob,
    MpiJob,
    JaxJob,
    XgboostJob,
    PaddleJob,
    RayCluster,
    /// Only its result is read, which is that of its RayCluster.
    RayJob,
    /// Only its labels and annotations are read. Its JobSet has the same name.
    TrainJob,
    DisruptionBudget,
    ClaimTemplate,
    /// A driver's ConfigMap. It is read when needed, not watched.
    Spark,
}

impl Kind {
    /// All that are watched.
    pub const ALL: [Kind; 25] = [
        Kind::Pod,
        Kind::Node,
        Kind::Volume,
        Kind::VolumeClaim,
        Kind::StorageClass,
        Kind::Claim,
        Kind::Slice,
        Kind::DeviceClass,
        Kind::Job,
        Kind::JobSet,
        Kind::LeaderWorkerSet,
        Kind::PodGroup,
        Kind::Coscheduling,
        Kind::Volcano,
        Kind::PyTorchJob,
        Kind::TfJob,
        Kind::MpiJob,
        Kind::JaxJob,
        Kind::XgboostJob,
        Kind::PaddleJob,
        Kind::RayCluster,
        Kind::RayJob,
        Kind::TrainJob,
        Kind::DisruptionBudget,
        Kind::ClaimTemplate,
    ];

    /// True if such a workload continues with the pods that it has.
    pub(crate) fn is_elastic(self) -> bool {
        matches!(self, Kind::RayCluster | Kind::Spark)
    }

    /// True if it names pods, but creates none.
    pub(crate) fn is_group(self) -> bool {
        matches!(
            self,
            Kind::Pod | Kind::PodGroup | Kind::Coscheduling | Kind::Volcano
        )
    }

    /// True if its status says whether it has succeeded.
    pub(crate) fn has_result(self) -> bool {
        matches!(self, Kind::Job | Kind::JobSet | Kind::RayJob) || self.is_kubeflow()
    }

    pub(crate) fn is_kubeflow(self) -> bool {
        self.resource().0 == "kubeflow.org"
    }

    /// Its API group, its plural, and the version that is read if only one is.
    pub fn resource(self) -> (&'static str, &'static str, Option<&'static str>) {
        match self {
            Kind::Pod => ("", "pods", Some("v1")),
            Kind::Spark => ("", "configmaps", Some("v1")),
            Kind::Node => ("", "nodes", Some("v1")),
            Kind::Volume => ("", "persistentvolumes", Some("v1")),
            Kind::VolumeClaim => ("", "persistentvolumeclaims", Some("v1")),
            Kind::StorageClass => ("storage.k8s.io", "storageclasses", Some("v1")),
            Kind::Claim => ("resource.k8s.io", "resourceclaims", Some("v1")),
            Kind::ClaimTemplate => ("resource.k8s.io", "resourceclaimtemplates", Some("v1")),
            Kind::Slice => ("resource.k8s.io", "resourceslices", Some("v1")),
            Kind::DeviceClass => ("resource.k8s.io", "deviceclasses", Some("v1")),
            Kind::Job => ("batch", "jobs", Some("v1")),
            Kind::JobSet => ("jobset.x-k8s.io", "jobsets", None),
            Kind::LeaderWorkerSet => ("leaderworkerset.x-k8s.io", "leaderworkersets", None),
            Kind::PodGroup => ("scheduling.k8s.io", "podgroups", None),
            Kind::Coscheduling => ("scheduling.x-k8s.io", "podgroups", None),
            Kind::Volcano => ("scheduling.volcano.sh", "podgroups", None),
            Kind::PyTorchJob => ("kubeflow.org", "pytorchjobs", None),
            Kind::TfJob => ("kubeflow.org", "tfjobs", None),
            Kind::MpiJob => ("kubeflow.org", "mpijobs", None),
            Kind::JaxJob => ("kubeflow.org", "jaxjobs", None),
            Kind::XgboostJob => ("kubeflow.org", "xgboostjobs", None),
            Kind::PaddleJob => ("kubeflow.org", "paddlejobs", None),
            Kind::RayCluster => ("ray.io", "rayclusters", None),
            Kind::RayJob => ("ray.io", "rayjobs", None),
            Kind::TrainJob => ("trainer.kubeflow.org", "trainjobs", None),
            Kind::DisruptionBudget => ("policy", "poddisruptionbudgets", None),
        }
    }
}

pub(crate) fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

fn time_ms(stamp: &Option<String>) -> Option<u64> {
    let time: jiff::Timestamp = stamp.as_ref()?.parse().ok()?;
    u64::try_from(time.as_millisecond())
        .ok()
        .filter(|ms| *ms > 0)
}
