//! Conversions for the cluster overview, job metrics and GPU allocation history. Clients use the wire types of these
//! responses directly, so they are only encoded.
//!
//! On the wire, metrics are called "figures", their series "curves", and GPU allocations "holdings".

use berth_agent_protocol::TaskEvent;
use berth_api::Request;
use berth_api::views::{
    AllocationsPage, AllocationsRequest, AttemptAllocation, ClusterOverview, GpuTile,
    JobMetricsView, JobName, NodeTiles, OverviewRequest, RankProgress, StepBreakdown,
};
use berth_types::metric_series::{MetricPoint, MetricReport, MetricValue};
use berth_types::units::MINUTE_MS;
use berth_types::{JobId, NodeId, TaskKey};

use super::{DecodeError, required};
use crate::v1;

fn encode_series(name: &str, points: &[MetricPoint]) -> v1::Curve {
    v1::Curve {
        name: name.to_owned(),
        steps: points.iter().map(|(step, _)| *step).collect(),
        values: points.iter().map(|(_, metric)| metric.value()).collect(),
    }
}

pub(super) fn encode_metrics(key: &TaskKey, report: &MetricReport) -> v1::TaskFigures {
    let series = report.points.iter();
    v1::TaskFigures {
        key: Some(key.into()),
        rank: report.rank,
        curves: series
            .map(|(name, points)| encode_series(name, points))
            .collect(),
    }
}

pub(super) fn decode_metrics(wire: v1::TaskFigures) -> Result<TaskEvent, DecodeError> {
    let points = wire.curves.into_iter().map(|curve| {
        let values = curve.values.into_iter().map(MetricValue::new);
        (curve.name, curve.steps.into_iter().zip(values).collect())
    });
    let report = MetricReport {
        rank: wire.rank,
        points: points.collect(),
    };
    let key = required(wire.key, "figures.key")?;
    Ok(TaskEvent::Metrics(key, report))
}

impl TryFrom<v1::GetOverviewRequest> for Request {
    type Error = DecodeError;

    fn try_from(request: v1::GetOverviewRequest) -> Result<Self, DecodeError> {
        Ok(Self::Overview(OverviewRequest {
            changed_after: request.changed_after,
            more: (NodeId(request.more_from), request.more),
        }))
    }
}

impl TryFrom<v1::GetCurvesRequest> for Request {
    type Error = DecodeError;

    fn try_from(request: v1::GetCurvesRequest) -> Result<Self, DecodeError> {
        let job = JobId(request.job);
        Ok(Self::GetCurves { job })
    }
}

impl TryFrom<v1::ListHoldingsRequest> for Request {
    type Error = DecodeError;

    fn try_from(request: v1::ListHoldingsRequest) -> Result<Self, DecodeError> {
        Ok(Self::ListHoldings(AllocationsRequest {
            from_ms: request.from_ms,
            after_finished: request.after_finished,
            page_token: request.page_token,
        }))
    }
}

convert! { JobName: From<v1::JobName> { name, user, queue } }

convert! { GpuTile: From<v1::GpuTile> { jobs, milligpu, util_pct, mem_pct, temp_c, fault } }

convert! { NodeTiles: From<v1::NodeTiles> { id, name, model, simulated, state, reason, gpus } }

convert! { StepBreakdown: From<v1::StepBreakdown> { compute_us, input_us, wait_us } }

convert! {
    RankProgress: From<v1::RankPace> {
        rank, step, step_us, straggler_reason as slow, task, node, gpu, breakdown,
    }
}

from_payload!(v1::Overview, |overview: Box<ClusterOverview>| {
    let (waiting, running) = overview.counts;
    let jobs = overview.jobs.into_iter();
    Self {
        version: overview.version,
        whole: overview.is_whole,
        nodes: overview.nodes.into_iter().map(Into::into).collect(),
        jobs: jobs.map(|(id, name)| (id.0, name.into())).collect(),
        waiting,
        running,
        next_event: overview.next_event,
        time_ms: overview.time_ms,
        alarm: overview.alarm,
    }
});

from_payload!(v1::JobCurves, |job: Box<JobMetricsView>| {
    let metrics = job.series.series.iter();
    let utilisation = job.series.gpu_utilisation.points();
    let minutes = job.minutes.iter().map(|stats| v1::ServiceMinute {
        at_ms: stats.minute.saturating_mul(MINUTE_MS),
        requests: stats.requests,
        missed: stats.missed,
        ready: stats.ready,
        forecast: stats.forecast,
    });
    Self {
        figures: metrics
            .map(|(name, series)| encode_series(name, series.points()))
            .collect(),
        gpu_use: Some(encode_series("gpu_use", utilisation)),
        ranks: job.ranks.into_iter().map(Into::into).collect(),
        minutes: minutes.collect(),
        unobserved_reason: job.unobserved_reason,
        disabled_hooks: job.disabled_hooks,
    }
});

impl From<AttemptAllocation> for v1::Holding {
    fn from(attempt: AttemptAllocation) -> Self {
        Self {
            job: attempt.job.0,
            epoch: attempt.epoch.0,
            name: Some(attempt.name.into()),
            started_ms: attempt.started_ms,
            ended_ms: attempt.ended_ms,
            waited_ms: attempt.waited_ms,
            nodes: attempt.gpus.iter().map(|&(NodeId(id), _)| id).collect(),
            gpus: attempt.gpus.iter().map(|&(_, gpu)| gpu.into()).collect(),
        }
    }
}

from_payload!(v1::ListHoldingsResponse, |page: AllocationsPage| {
    Self {
        attempts: page.attempts.into_iter().map(Into::into).collect(),
        next_page_token: page.next,
        finished: page.finished,
    }
});
