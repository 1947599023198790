//! Pods, and what bridges and the leader tell each other.

use berth_api::{Request, Response};
use berth_types::pods::{
    ForeignUse, Kubelet, OwnerResult, PodGpu, PodJob, PodNews, PodNode, PodQuery, PodRef,
    PodReport, PodStep, PodStop, PodTakeover, PodTask, PodWork, Pods, StopKind,
};
use berth_types::{ApiError, Epoch, JobId};

use super::response::unexpected;
use super::{DecodeError, list, narrow, optional, required, wire};
use crate::v1;
use crate::v1::pod_stop::Kind;

alike!(PodRef {
    name,
    uid,
    selector,
    role,
    is_vacant,
    is_late
});
alike!(PodGpu {
    uuid,
    is_used,
    is_out
});

fn each<A: Into<B>, B>(all: Vec<A>) -> Vec<B> {
    all.into_iter().map(Into::into).collect()
}

fn gpus_from(all: &[u32], field: &str) -> Result<Vec<u16>, DecodeError> {
    all.iter().map(|gpu| narrow(*gpu, field)).collect()
}

fn result_to(result: OwnerResult) -> i32 {
    i32::from(match result {
        OwnerResult::Pending => v1::OwnerResult::Pending,
        OwnerResult::Succeeded => v1::OwnerResult::Succeeded,
        OwnerResult::Failed => v1::OwnerResult::Failed,
        OwnerResult::Aborted => v1::OwnerResult::Aborted,
        OwnerResult::Unknown => v1::OwnerResult::Unknown,
    })
}

fn result_from(number: i32) -> Option<OwnerResult> {
    Some(match v1::OwnerResult::try_from(number).ok()? {
        v1::OwnerResult::Unspecified => return None,
        v1::OwnerResult::Pending => OwnerResult::Pending,
        v1::OwnerResult::Succeeded => OwnerResult::Succeeded,
        v1::OwnerResult::Failed => OwnerResult::Failed,
        v1::OwnerResult::Aborted => OwnerResult::Aborted,
        v1::OwnerResult::Unknown => OwnerResult::Unknown,
    })
}

impl From<Pods> for v1::PodSet {
    fn from(p: Pods) -> Self {
        Self {
            cluster: p.cluster,
            namespace: p.namespace,
            members: each(p.members),
            never_preempts: p.never_preempts,
            completes_gang: p.completes_gang,
            workload: p.workload,
            is_protected: p.is_protected,
        }
    }
}

impl From<v1::PodSet> for Pods {
    fn from(p: v1::PodSet) -> Self {
        Self {
            cluster: p.cluster,
            namespace: p.namespace,
            members: each(p.members),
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

impl From<Kubelet> for v1::Kubelet {
    fn from(k: Kubelet) -> Self {
        Self {
            cluster: k.cluster,
            millicpu: k.millicpu,
            mem_bytes: k.mem_bytes,
            picks_gpus: k.picks_gpus,
            taken_gpus: each(k.taken_gpus),
            foreign_gpus: each(k.foreign.gpus),
            foreign_millicpu: k.foreign.millicpu,
            foreign_mem_bytes: k.foreign.mem_bytes,
            selectors: k.selectors,
            is_cordoned: k.is_cordoned,
            rejection: k.rejection,
            topology: k.topology.into_iter().collect(),
        }
    }
}

impl TryFrom<v1::Kubelet> for Kubelet {
    type Error = DecodeError;

    fn try_from(k: v1::Kubelet) -> Result<Self, DecodeError> {
        Ok(Self {
            cluster: k.cluster,
            millicpu: k.millicpu,
            mem_bytes: k.mem_bytes,
            picks_gpus: k.picks_gpus,
            taken_gpus: gpus_from(&k.taken_gpus, "taken_gpus")?,
            foreign: ForeignUse {
                gpus: gpus_from(&k.foreign_gpus, "foreign_gpus")?,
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
            StopKind::Withdraw => Kind::Withdraw,
            StopKind::Retry => Kind::Retry,
            StopKind::Evict => Kind::Evict,
            StopKind::Resume => Kind::Resume,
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
            Kind::Withdraw => StopKind::Withdraw,
            Kind::Retry => StopKind::Retry,
            Kind::Evict => StopKind::Evict,
            Kind::Resume => StopKind::Resume,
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

impl From<&PodNews> for v1::PodNews {
    fn from(n: &PodNews) -> Self {
        Self {
            key: Some((&n.key).into()),
            is_over: n.step != PodStep::Runs,
            exit_code: match n.step {
                PodStep::Exited(code) => Some(code),
                _ => None,
            },
            is_aborted: matches!(n.step, PodStep::Dismissed | PodStep::Aborted)
                .then_some(n.step == PodStep::Aborted),
            at_ms: n.at_ms,
            reason: n.reason.clone(),
            uid: n.uid.clone(),
        }
    }
}

impl TryFrom<v1::PodNews> for PodNews {
    type Error = DecodeError;

    fn try_from(n: v1::PodNews) -> Result<Self, DecodeError> {
        let step = match (n.exit_code, n.is_aborted) {
            _ if !n.is_over => PodStep::Runs,
            (Some(code), _) => PodStep::Exited(code),
            (None, None) => PodStep::Left,
            (None, Some(false)) => PodStep::Dismissed,
            (None, Some(true)) => PodStep::Aborted,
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
        let nodes = nodes.map(|(name, own)| v1::pod_report::Node {
            name,
            kubelet: own.map(Into::into),
        });
        Self {
            nodes: nodes.collect(),
            stops: wire(&r.stops),
            tasks: wire(&r.tasks),
            takeovers: wire(&r.takeovers),
            owner_results: r
                .owner_results
                .iter()
                .map(|(job, result)| (job.0, result_to(*result)))
                .collect(),
            protected: r.protected.iter().map(|(job, is)| (job.0, *is)).collect(),
        }
    }
}

impl TryFrom<v1::PodReport> for Request {
    type Error = DecodeError;

    fn try_from(r: v1::PodReport) -> Result<Self, DecodeError> {
        let nodes = r.nodes.into_iter();
        let kubelets = nodes.map(|node| Ok((node.name, optional(node.kubelet, "nodes.kubelet")?)));
        let results = r.owner_results.into_iter().map(|(job, number)| {
            let result = result_from(number).map(|result| (JobId(job), result));
            result.ok_or_else(|| DecodeError::unknown("owner_results", number))
        });
        Ok(Request::ReportPods(Box::new(PodReport {
            owner_results: results.collect::<Result<_, _>>()?,
            kubelets: kubelets.collect::<Result<_, DecodeError>>()?,
            stops: list(r.stops, "stops")?,
            tasks: list(r.tasks, "tasks")?,
            takeovers: list(r.takeovers, "takeovers")?,
            protected: r
                .protected
                .into_iter()
                .map(|(job, is)| (JobId(job), is))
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
            gpus: each(t.gpus),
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
            owner_result: j.owner_result.map_or(0, result_to),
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
            gpus: gpus_from(&t.gpus, "gpus")?,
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
            tasks: list(j.tasks, "tasks")?,
            owner_result: result_from(j.owner_result),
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
            gpus: each(n.gpus),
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
            gpus: each(n.gpus),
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
            return Err(unexpected(response));
        };
        let reason = |(JobId(job), code, text)| v1::pod_work::Reason { job, code, text };
        Ok(Self {
            version: w.version,
            is_whole: w.is_whole,
            knows_workloads: w.knows_workloads,
            cluster_version: w.cluster_version,
            initial_version: w.initial_version,
            jobs: each(w.jobs),
            ended: w.ended.iter().map(|job| job.0).collect(),
            nodes: each(w.nodes),
            reasons: w.reasons.into_iter().map(reason).collect(),
            more_reasons: w.more_reasons.map(|job| job.0),
        })
    }
}

impl TryFrom<v1::PodWork> for PodWork {
    type Error = DecodeError;

    fn try_from(w: v1::PodWork) -> Result<Self, DecodeError> {
        let reasons = w.reasons.into_iter();
        Ok(Self {
            version: w.version,
            is_whole: w.is_whole,
            knows_workloads: w.knows_workloads,
            cluster_version: w.cluster_version,
            initial_version: w.initial_version,
            jobs: list(w.jobs, "jobs")?,
            ended: w.ended.into_iter().map(JobId).collect(),
            nodes: list(w.nodes, "nodes")?,
            reasons: reasons.map(|r| (JobId(r.job), r.code, r.text)).collect(),
            more_reasons: w.more_reasons.map(JobId),
        })
    }
}
