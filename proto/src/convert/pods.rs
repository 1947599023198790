//! Protobuf conversions for pods, and for the messages between bridges and the leader.

use berth_api::{Request, Response};
use berth_types::pods::{
    ForeignUsage, JobPods, KubeletStatus, OwnerResult, PodGpu, PodJob, PodNode, PodQuery, PodRef,
    PodReport, PodStop, PodStopKind, PodSync, PodTakeover, PodTask, PodTransition, PodUpdate,
};
use berth_types::{ApiError, Epoch, JobId};

use super::response::into_error;
use super::{DecodeError, decode_list, decode_u16, encode_list, optional, required};
use crate::v1;
use crate::v1::pod_stop::Kind;

convert_same_fields!(PodRef {
    name,
    uid,
    selector,
    role,
    is_vacant,
    is_late
});
convert_same_fields!(PodGpu {
    uuid,
    is_used,
    is_out
});

fn convert_all<A: Into<B>, B>(items: Vec<A>) -> Vec<B> {
    items.into_iter().map(Into::into).collect()
}

fn decode_gpus(gpus: &[u32], field: &str) -> Result<Vec<u16>, DecodeError> {
    gpus.iter().map(|gpu| decode_u16(*gpu, field)).collect()
}

fn encode_owner_result(result: OwnerResult) -> i32 {
    i32::from(match result {
        OwnerResult::Pending => v1::OwnerResult::Pending,
        OwnerResult::Succeeded => v1::OwnerResult::Succeeded,
        OwnerResult::Failed => v1::OwnerResult::Failed,
        OwnerResult::Aborted => v1::OwnerResult::Aborted,
        OwnerResult::Unknown => v1::OwnerResult::Unknown,
    })
}

fn decode_owner_result(number: i32) -> Option<OwnerResult> {
    Some(match v1::OwnerResult::try_from(number).ok()? {
        v1::OwnerResult::Unspecified => return None,
        v1::OwnerResult::Pending => OwnerResult::Pending,
        v1::OwnerResult::Succeeded => OwnerResult::Succeeded,
        v1::OwnerResult::Failed => OwnerResult::Failed,
        v1::OwnerResult::Aborted => OwnerResult::Aborted,
        v1::OwnerResult::Unknown => OwnerResult::Unknown,
    })
}

impl From<JobPods> for v1::PodSet {
    fn from(p: JobPods) -> Self {
        Self {
            cluster: p.cluster,
            namespace: p.namespace,
            members: convert_all(p.members),
            never_preempts: p.never_preempts,
            completes_gang: p.completes_gang,
            workload: p.workload,
            is_protected: p.is_protected,
        }
    }
}

impl From<v1::PodSet> for JobPods {
    fn from(p: v1::PodSet) -> Self {
        Self {
            cluster: p.cluster,
            namespace: p.namespace,
            members: convert_all(p.members),
            never_preempts: p.never_preempts,
            completes_gang: p.completes_gang,
            workload: p.workload,
            is_protected: p.is_protected,
            // Only the masters set these.
            owner_result: None,
            may_resume: false,
        }
    }
}

impl From<KubeletStatus> for v1::Kubelet {
    fn from(k: KubeletStatus) -> Self {
        Self {
            cluster: k.cluster,
            millicpu: k.millicpu,
            mem_bytes: k.mem_bytes,
            picks_gpus: k.picks_gpus,
            taken_gpus: convert_all(k.taken_gpus),
            foreign_gpus: convert_all(k.foreign.gpus),
            foreign_millicpu: k.foreign.millicpu,
            foreign_mem_bytes: k.foreign.mem_bytes,
            selectors: k.selectors,
            is_cordoned: k.is_cordoned,
            rejection: k.rejection,
            topology: k.topology.into_iter().collect(),
        }
    }
}

impl TryFrom<v1::Kubelet> for KubeletStatus {
    type Error = DecodeError;

    fn try_from(k: v1::Kubelet) -> Result<Self, DecodeError> {
        Ok(Self {
            cluster: k.cluster,
            millicpu: k.millicpu,
            mem_bytes: k.mem_bytes,
            picks_gpus: k.picks_gpus,
            taken_gpus: decode_gpus(&k.taken_gpus, "taken_gpus")?,
            foreign: ForeignUsage {
                gpus: decode_gpus(&k.foreign_gpus, "foreign_gpus")?,
                millicpu: k.foreign_millicpu,
                mem_bytes: k.foreign_mem_bytes,
            },
            selectors: k.selectors,
            is_cordoned: k.is_cordoned,
            rejection: k.rejection,
            topology: k.topology.into_iter().collect(),
        })
    }
}

impl From<&PodStop> for v1::PodStop {
    fn from(s: &PodStop) -> Self {
        let kind = match s.kind {
            PodStopKind::Withdraw => Kind::Withdraw,
            PodStopKind::Retry => Kind::Retry,
            PodStopKind::Evict => Kind::Evict,
            PodStopKind::Resume => Kind::Resume,
        };
        Self {
            job: s.job.0,
            epoch: s.epoch.0,
            kind: kind.into(),
            reason: s.reason.clone(),
        }
    }
}

impl TryFrom<v1::PodStop> for PodStop {
    type Error = DecodeError;

    fn try_from(s: v1::PodStop) -> Result<Self, DecodeError> {
        let kind = match s.kind() {
            Kind::Withdraw => PodStopKind::Withdraw,
            Kind::Retry => PodStopKind::Retry,
            Kind::Evict => PodStopKind::Evict,
            Kind::Resume => PodStopKind::Resume,
            Kind::Unspecified => return Err(DecodeError::unknown("kind", s.kind)),
        };
        Ok(Self {
            job: JobId(s.job),
            epoch: Epoch(s.epoch),
            kind,
            reason: s.reason,
        })
    }
}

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
                .map(|(job, result)| (job.0, encode_owner_result(*result)))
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
            let result = decode_owner_result(number).map(|result| (JobId(job), result));
            result.ok_or_else(|| DecodeError::unknown("owner_results", number))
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

impl From<PodQuery> for v1::PodQuery {
    fn from(q: PodQuery) -> Self {
        Self {
            changed_after: q.changed_after,
            reasons_from: q.reasons_from.map(|job| job.0),
        }
    }
}

impl TryFrom<v1::PodQuery> for Request {
    type Error = DecodeError;

    fn try_from(q: v1::PodQuery) -> Result<Self, DecodeError> {
        Ok(Request::ListPods(PodQuery {
            changed_after: q.changed_after,
            reasons_from: q.reasons_from.map(JobId),
        }))
    }
}

impl From<PodJob> for v1::PodJob {
    fn from(j: PodJob) -> Self {
        let task = |t: PodTask| v1::PodTask {
            pod: Some(t.pod.into()),
            millicpu: t.millicpu,
            mem_bytes: t.mem_bytes,
            node: t.node,
            gpus: convert_all(t.gpus),
            slice_milligpu: t.slice_milligpu,
            runs: t.runs,
            has_ended: t.has_ended,
        };
        Self {
            id: j.id.0,
            epoch: j.epoch.0,
            cluster: j.cluster,
            namespace: j.namespace,
            tasks: j.tasks.into_iter().map(task).collect(),
            owner_result: j.owner_result.map_or(0, encode_owner_result),
            may_resume: j.may_resume,
            stop: j.stop,
            is_disrupted: j.is_disrupted,
            is_evicted: j.is_evicted,
            workload: j.workload,
            is_protected: j.is_protected,
        }
    }
}

impl TryFrom<v1::PodTask> for PodTask {
    type Error = DecodeError;

    fn try_from(t: v1::PodTask) -> Result<Self, DecodeError> {
        Ok(Self {
            pod: t.pod.ok_or_else(|| DecodeError::missing("pod"))?.into(),
            millicpu: t.millicpu,
            mem_bytes: t.mem_bytes,
            node: t.node,
            gpus: decode_gpus(&t.gpus, "gpus")?,
            slice_milligpu: t.slice_milligpu,
            runs: t.runs,
            has_ended: t.has_ended,
        })
    }
}

impl TryFrom<v1::PodJob> for PodJob {
    type Error = DecodeError;

    fn try_from(j: v1::PodJob) -> Result<Self, DecodeError> {
        Ok(Self {
            id: JobId(j.id),
            epoch: Epoch(j.epoch),
            cluster: j.cluster,
            namespace: j.namespace,
            tasks: decode_list(j.tasks, "tasks")?,
            owner_result: decode_owner_result(j.owner_result),
            may_resume: j.may_resume,
            stop: j.stop,
            is_disrupted: j.is_disrupted,
            is_evicted: j.is_evicted,
            workload: j.workload,
            is_protected: j.is_protected,
        })
    }
}

impl From<PodNode> for v1::PodNode {
    fn from(n: PodNode) -> Self {
        Self {
            name: n.name,
            gpus: convert_all(n.gpus),
            declares_gpus: n.declares_gpus,
            has_plain_jobs: n.has_plain_jobs,
            is_lost: n.is_lost,
            is_closed: n.is_closed,
            kubelet: n.kubelet.map(Into::into),
        }
    }
}

impl TryFrom<v1::PodNode> for PodNode {
    type Error = DecodeError;

    fn try_from(n: v1::PodNode) -> Result<Self, DecodeError> {
        Ok(Self {
            name: n.name,
            gpus: convert_all(n.gpus),
            declares_gpus: n.declares_gpus,
            has_plain_jobs: n.has_plain_jobs,
            is_lost: n.is_lost,
            is_closed: n.is_closed,
            kubelet: optional(n.kubelet, "kubelet")?,
        })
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
            jobs: convert_all(w.jobs),
            ended: w.ended.iter().map(|job| job.0).collect(),
            nodes: convert_all(w.nodes),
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
