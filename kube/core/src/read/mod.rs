//! Extracts the fields that matter for scheduling from Kubernetes objects. The API server has validated the JSON, so
//! absent fields are read as empty.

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
pub(crate) type NamespacedName = (String, String);

/// The kinds of Kubernetes object that the bridge reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ObjectKind {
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
    /// Read only for its result, which becomes the result of its RayCluster.
    RayJob,
    /// Read only for its labels and annotations. A TrainJob's JobSet has the same name.
    TrainJob,
    DisruptionBudget,
    ClaimTemplate,
    /// A Spark driver's ConfigMap, which is fetched on demand rather than watched.
    Spark,
}

impl ObjectKind {
    /// All watched kinds.
    pub const ALL: [ObjectKind; 25] = [
        ObjectKind::Pod,
        ObjectKind::Node,
        ObjectKind::Volume,
        ObjectKind::VolumeClaim,
        ObjectKind::StorageClass,
        ObjectKind::Claim,
        ObjectKind::Slice,
        ObjectKind::DeviceClass,
        ObjectKind::Job,
        ObjectKind::JobSet,
        ObjectKind::LeaderWorkerSet,
        ObjectKind::PodGroup,
        ObjectKind::Coscheduling,
        ObjectKind::Volcano,
        ObjectKind::PyTorchJob,
        ObjectKind::TfJob,
        ObjectKind::MpiJob,
        ObjectKind::JaxJob,
        ObjectKind::XgboostJob,
        ObjectKind::PaddleJob,
        ObjectKind::RayCluster,
        ObjectKind::RayJob,
        ObjectKind::TrainJob,
        ObjectKind::DisruptionBudget,
        ObjectKind::ClaimTemplate,
    ];

    /// True if a workload of this kind keeps running when pods are missing.
    pub(crate) fn is_elastic(self) -> bool {
        matches!(self, ObjectKind::RayCluster | ObjectKind::Spark)
    }

    /// True if this kind groups pods without creating them.
    pub(crate) fn is_group(self) -> bool {
        matches!(
            self,
            ObjectKind::Pod | ObjectKind::PodGroup | ObjectKind::Coscheduling | ObjectKind::Volcano
        )
    }

    /// True if the status of this kind reports success or failure.
    pub(crate) fn has_result(self) -> bool {
        matches!(
            self,
            ObjectKind::Job | ObjectKind::JobSet | ObjectKind::RayJob
        ) || self.is_kubeflow()
    }

    pub(crate) fn is_kubeflow(self) -> bool {
        self.resource().0 == "kubeflow.org"
    }

    /// Returns the API group, the plural name, and the API version if only one is supported.
    pub fn resource(self) -> (&'static str, &'static str, Option<&'static str>) {
        match self {
            ObjectKind::Pod => ("", "pods", Some("v1")),
            ObjectKind::Spark => ("", "configmaps", Some("v1")),
            ObjectKind::Node => ("", "nodes", Some("v1")),
            ObjectKind::Volume => ("", "persistentvolumes", Some("v1")),
            ObjectKind::VolumeClaim => ("", "persistentvolumeclaims", Some("v1")),
            ObjectKind::StorageClass => ("storage.k8s.io", "storageclasses", Some("v1")),
            ObjectKind::Claim => ("resource.k8s.io", "resourceclaims", Some("v1")),
            ObjectKind::ClaimTemplate => ("resource.k8s.io", "resourceclaimtemplates", Some("v1")),
            ObjectKind::Slice => ("resource.k8s.io", "resourceslices", Some("v1")),
            ObjectKind::DeviceClass => ("resource.k8s.io", "deviceclasses", Some("v1")),
            ObjectKind::Job => ("batch", "jobs", Some("v1")),
            ObjectKind::JobSet => ("jobset.x-k8s.io", "jobsets", None),
            ObjectKind::LeaderWorkerSet => ("leaderworkerset.x-k8s.io", "leaderworkersets", None),
            ObjectKind::PodGroup => ("scheduling.k8s.io", "podgroups", None),
            ObjectKind::Coscheduling => ("scheduling.x-k8s.io", "podgroups", None),
            ObjectKind::Volcano => ("scheduling.volcano.sh", "podgroups", None),
            ObjectKind::PyTorchJob => ("kubeflow.org", "pytorchjobs", None),
            ObjectKind::TfJob => ("kubeflow.org", "tfjobs", None),
            ObjectKind::MpiJob => ("kubeflow.org", "mpijobs", None),
            ObjectKind::JaxJob => ("kubeflow.org", "jaxjobs", None),
            ObjectKind::XgboostJob => ("kubeflow.org", "xgboostjobs", None),
            ObjectKind::PaddleJob => ("kubeflow.org", "paddlejobs", None),
            ObjectKind::RayCluster => ("ray.io", "rayclusters", None),
            ObjectKind::RayJob => ("ray.io", "rayjobs", None),
            ObjectKind::TrainJob => ("trainer.kubeflow.org", "trainjobs", None),
            ObjectKind::DisruptionBudget => ("policy", "poddisruptionbudgets", None),
        }
    }
}

pub(crate) fn string_or_empty(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

fn parse_timestamp_ms(timestamp: &Option<String>) -> Option<u64> {
    let time: jiff::Timestamp = timestamp.as_ref()?.parse().ok()?;
    u64::try_from(time.as_millisecond())
        .ok()
        .filter(|ms| *ms > 0)
}
