//! Tiles, curves and holdings. Clients take them as they are on the wire.

use berth_agent_protocol::TaskEvent;
use berth_api::views::{Holding, HoldingsRequest, JobName, NodeTiles, OverviewRequest};
use berth_api::{Request, Response};
use berth_types::metric_series::{Figure, FigureReport, Point};
use berth_types::{ApiError, JobId, NodeId, TaskKey};

use super::response::unexpected;
use super::{DecodeError, required};
use crate::v1;

fn curve(name: &str, points: &[Point]) -> v1::Curve {
    v1::Curve {
        name: name.to_owned(),
        steps: points.iter().map(|point| point.0).collect(),
        values: points.iter().map(|point| point.1.value()).collect(),
    }
}

pub(super) fn figures_to(key: &TaskKey, report: &FigureReport) -> v1::TaskFigures {
    let all = report.points.iter();
    v1::TaskFigures {
        key: Some(key.into()),
        rank: report.rank,
        curves: all.map(|(name, points)| curve(name, points)).collect(),
    }
}

pub(super) fn figures_from(said: v1::TaskFigures) -> Result<TaskEvent, DecodeError> {
    let points = said.curves.into_iter().map(|curve| {
        let values = curve.values.into_iter().map(Figure::new);
        (curve.name, curve.steps.into_iter().zip(values).collect())
    });
    let report = FigureReport {
        rank: said.rank,
        points: points.collect(),
    };
    Ok(TaskEvent::Figures(
        required(said.key, "figures.key")?,
        report,
    ))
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
        Ok(Self::ListHoldings(HoldingsRequest {
            from_ms: request.from_ms,
            after_finished: request.after_finished,
            page_token: request.page_token,
        }))
    }
}

impl From<JobName> for v1::JobName {
    fn from(JobName { name, user, queue }: JobName) -> Self {
        Self { name, user, queue }
    }
}

impl From<NodeTiles> for v1::NodeTiles {
    fn from(node: NodeTiles) -> Self {
        let gpus = node.gpus.into_iter().map(|gpu| v1::GpuTile {
            jobs: gpu.jobs.into_iter().map(|job| job.0).collect(),
            milligpu: gpu.milligpu,
            util_pct: gpu.util_pct,
            mem_pct: gpu.mem_pct,
            temp_c: gpu.temp_c,
            fault: gpu.fault,
        });
        Self {
            id: node.id.0,
            name: node.name,
            model: node.model,
            simulated: node.simulated,
            state: node.state,
            reason: node.reason,
            gpus: gpus.collect(),
        }
    }
}

impl TryFrom<Response> for v1::Overview {
    type Error = ApiError;

    fn try_from(response: Response) -> Result<Self, ApiError> {
        let Response::Overview(all) = response else {
            return Err(unexpected(response));
        };
        let jobs = all.jobs.into_iter();
        Ok(Self {
            version: all.version,
            whole: all.is_whole,
            nodes: all.nodes.into_iter().map(Into::into).collect(),
            jobs: jobs.map(|(id, name)| (id.0, name.into())).collect(),
            waiting: all.counts.0,
            running: all.counts.1,
            next_event: all.next_event,
            time_ms: all.time_ms,
            alarm: all.alarm,
        })
    }
}

impl TryFrom<Response> for v1::JobCurves {
    type Error = ApiError;

    fn try_from(response: Response) -> Result<Self, ApiError> {
        let Response::Curves(job) = response else {
            return Err(unexpected(response));
        };
        let figures = job.curves.figures.iter();
        let ranks = job.ranks.into_iter().map(|one| v1::RankPace {
            rank: one.rank,
            step: one.step,
            step_us: one.step_us,
            slow: one.slow,
        });
        let minutes = job.minutes.iter().map(|one| v1::ServiceMinute {
            at_ms: one.minute.saturating_mul(60_000),
            requests: one.requests,
            missed: one.missed,
            ready: one.ready,
            forecast: one.forecast,
        });
        Ok(Self {
            figures: (figures.map(|(name, own)| curve(name, own.points()))).collect(),
            gpu_use: Some(curve("gpu_use", job.curves.gpu_use.points())),
            ranks: ranks.collect(),
            minutes: minutes.collect(),
        })
    }
}

impl From<Holding> for v1::Holding {
    fn from(held: Holding) -> Self {
        Self {
            job: held.job.0,
            epoch: held.epoch.0,
            name: Some(held.name.into()),
            started_ms: held.started_ms,
            ended_ms: held.ended_ms,
            waited_ms: held.waited_ms,
            nodes: held.gpus.iter().map(|gpu| gpu.0.0).collect(),
            gpus: held.gpus.iter().map(|gpu| gpu.1.into()).collect(),
        }
    }
}

impl TryFrom<Response> for v1::ListHoldingsResponse {
    type Error = ApiError;

    fn try_from(response: Response) -> Result<Self, ApiError> {
        let Response::Holdings(page) = response else {
            return Err(unexpected(response));
        };
        Ok(Self {
            attempts: page.attempts.into_iter().map(Into::into).collect(),
            next_page_token: page.next,
            finished: page.finished,
        })
    }
}
