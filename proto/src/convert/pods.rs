//! Protobuf conversions for pods, and for the messages between bridges and the leader.

use berth_api::{Request, Response};
use berth_types::pods::{
    ForeignUsage, JobPods, KubeletStatus, OwnerResult, PodGpu, PodJob, PodNode, PodQuery, PodRef,
    PodReport, PodStop, PodStopKind, PodSync, PodTakeover, PodTask, PodTransition, PodUpdate,
};
use berth_types::{ApiError, JobId};

use super::field::Field;
use super::response::into_error;
use super::{DecodeError, decode_list, encode_list, optional, required};
use crate::v1;

convert! { PodRef: From<v1::PodRef> { name, uid, selector, role, is_vacant, is_late } }

convert! { PodGpu: From<v1::PodGpu> { uuid, is_used, is_out } }

convert! {
    enum OwnerResult as v1::OwnerResult { Pending, Succeeded, Failed, Aborted, Unknown }
    Unspecified => None
}

convert! {
    JobPods: From<v1::PodSet> {
        cluster, namespace, members, never_preempts, completes_gang, workload, is_protected,
    }
    // Only the masters set these.
    decode { owner_result: None, may_resume: false }
}

convert! {
    KubeletStatus: TryFrom<v1::Kubelet> |value, wire| {
        cluster, millicpu, mem_bytes, picks_gpus, taken_gpus, selectors, is_cordoned, rejection,
    }
    flatten foreign: ForeignUsage {
        gpus as foreign_gpus, millicpu as foreign_millicpu, mem_bytes as foreign_mem_bytes,
    }
    encode { topology: value.topology.clone().into_iter().collect() }
    decode { topology: wire.topology.into_iter().collect() }
}

convert! {
    enum PodStopKind as v1::pod_stop::Kind { Withdraw, Retry, Evict, Resume }
    Unspecified => None
}

convert! { PodStop: TryFrom<v1::PodStop> { job, epoch, kind, reason } }

impl From<&PodUpdate> for v1::PodNews {
    fn from(n: &PodUpdate) -> Self {
        Self {
            key: Some((&n.key).into()),
            is_over: n.step != PodTransition::Runs,
            exit_code: match n.step {
                PodTransition::Exited(code) => Some(code),
                _ => None,
            },
            is_aborted: matches!(n.step, PodTransition::Dismissed | PodTransition::Aborted)
                .then_some(n.step == PodTransition::Aborted),
            at_ms: n.at_ms,
            reason: n.reason.clone(),
            uid: n.uid.clone(),
        }
    }
}

impl TryFrom<v1::PodNews> for PodUpdate {
    type Error = DecodeError;

    fn try_from(n: v1::PodNews) -> Result<Self, DecodeError> {
        let step = match (n.exit_code, n.is_aborted) {
            _ if !n.is_over => PodTransition::Runs,
            (Some(code), _) => PodTransition::Exited(code),
            (None, None) => PodTransition::Left,
            (None, Some(false)) => PodTransition::Dismissed,
            (None, Some(true)) => PodTransition::Aborted,
        };
        Ok(Self {
            key: required(n.key, "key")?,
            step,
            at_ms: n.at_ms,
            reason: n.reason,
            uid: n.uid,
        })
    }
}

impl From<&PodTakeover> for v1::PodTakeover {
    fn from(t: &PodTakeover) -> Self {
        Self {
            key: Some((&t.key).into()),
            before: t.before.clone(),
            pod: Some(t.pod.clone().into()),
        }
    }
}

impl TryFrom<v1::PodTakeover> for PodTakeover {
    type Error = DecodeError;

    fn try_from(t: v1::PodTakeover) -> Result<Self, DecodeError> {
        let pod = t.pod.map(PodRef::from).filter(PodRef::is_valid);
        Ok(Self {
            key: required(t.key, "key")?,
            before: t.before,
            pod: pod.ok_or_else(|| {
                DecodeError::new("pod", "incomplete", "give its name, uid and selector")
            })?,
        })
    }
}

impl From<&PodReport> for v1::PodReport {
    fn from(r: &PodReport) -> Self {
        let nodes = r.kubelets.iter().cloned();
        let nodes = nodes.map(|(name, kubelet)| v1::pod_report::Node {
            name,
            kubelet: kubelet.map(Into::into),
        });
        Self {
            nodes: nodes.collect(),
            stops: encode_list(&r.stops),
            tasks: encode_list(&r.tasks),
            takeovers: encode_list(&r.takeovers),
            owner_results: r
                .owner_results
                .iter()
                .map(|(job, result)| (job.0, result.to_wire()))
                .collect(),
            protected: r
                .protected
                .iter()
                .map(|(job, is_protected)| (job.0, *is_protected))
                .collect(),
        }
    }
}

impl TryFrom<v1::PodReport> for Request {
    type Error = DecodeError;

    fn try_from(r: v1::PodReport) -> Result<Self, DecodeError> {
        let nodes = r.nodes.into_iter();
        let kubelets = nodes.map(|node| Ok((node.name, optional(node.kubelet, "nodes.kubelet")?)));
        let results = r.owner_results.into_iter().map(|(job, number)| {
            OwnerResult::from_wire(number, &"owner_results").map(|result| (JobId(job), result))
        });
        Ok(Request::ReportPods(Box::new(PodReport {
            owner_results: results.collect::<Result<_, _>>()?,
            kubelets: kubelets.collect::<Result<_, DecodeError>>()?,
            stops: decode_list(r.stops, "stops")?,
            tasks: decode_list(r.tasks, "tasks")?,
            takeovers: decode_list(r.takeovers, "takeovers")?,
            protected: r
                .protected
                .into_iter()
                .map(|(job, is_protected)| (JobId(job), is_protected))
                .collect(),
        })))
    }
}

convert! { PodQuery: From<v1::PodQuery> { changed_after, reasons_from } }

impl TryFrom<v1::PodQuery> for Request {
    type Error = DecodeError;

    fn try_from(q: v1::PodQuery) -> Result<Self, DecodeError> {
        Ok(Request::ListPods(q.into()))
    }
}

convert! {
    PodJob: TryFrom<v1::PodJob> |value, wire| {
        id, epoch, cluster, namespace, tasks,
        owner_result = field::decode(wire.owner_result, "owner_result").ok(),
        may_resume, stop, is_disrupted, is_evicted, workload, is_protected,
    }
}

convert! {
    PodTask: TryFrom<v1::PodTask> {
        pod: required,
        millicpu, mem_bytes, node, gpus, slice_milligpu, runs, has_ended,
    }
}

convert! {
    PodNode: TryFrom<v1::PodNode> {
        name, gpus, declares_gpus, has_plain_jobs, is_lost, is_closed, kubelet,
    }
}

impl TryFrom<Response> for v1::PodWork {
    type Error = ApiError;

    fn try_from(response: Response) -> Result<Self, ApiError> {
        let Response::Pods(w) = response else {
            return Err(into_error(response));
        };
        let reason = |(JobId(job), code, text)| v1::pod_work::Reason { job, code, text };
        Ok(Self {
            version: w.version,
            is_whole: w.is_whole,
            knows_workloads: w.knows_workloads,
            cluster_version: w.cluster_version,
            initial_version: w.initial_version,
            jobs: w.jobs.into_wire(),
            ended: w.ended.iter().map(|job| job.0).collect(),
            nodes: w.nodes.into_wire(),
            reasons: w.reasons.into_iter().map(reason).collect(),
            more_reasons: w.more_reasons.map(|job| job.0),
        })
    }
}

impl TryFrom<v1::PodWork> for PodSync {
    type Error = DecodeError;

    fn try_from(w: v1::PodWork) -> Result<Self, DecodeError> {
        let reasons = w.reasons.into_iter();
        Ok(Self {
            version: w.version,
            is_whole: w.is_whole,
            knows_workloads: w.knows_workloads,
            cluster_version: w.cluster_version,
            initial_version: w.initial_version,
            jobs: decode_list(w.jobs, "jobs")?,
            ended: w.ended.into_iter().map(JobId).collect(),
            nodes: decode_list(w.nodes, "nodes")?,
            reasons: reasons.map(|r| (JobId(r.job), r.code, r.text)).collect(),
            more_reasons: w.more_reasons.map(JobId),
        })
    }
}
