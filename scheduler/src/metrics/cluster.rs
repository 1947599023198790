//! What the leader says of the cluster.

use berth_api::{MasterView, Request, Response, StatusView};
use berth_planner::policy::POOL_LABEL;
use berth_types::{
    ApiError, Ledger, NO_LIMIT, NodeState, NodeView, PolicyView, QueueView, Report, Team, TeamView,
    TimeClass,
};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use super::{Labels, counter, each, gauge, nonsense, read, real, register, signed, table};
use crate::shared::Shared;

/// What GPU time was for is told of the last day.
const DAY_MS: u64 = 24 * 3_600_000;
/// Users with series of their own; the others are one.
const MOST_USERS: usize = 100;

/// The page, with the cluster's series behind those of `registry`.
pub(super) async fn text(mut registry: Registry, shared: &Shared) -> Result<String, ApiError> {
    let Response::Status(status) = read(shared, Request::Status).await? else {
        return Err(nonsense());
    };
    let Response::Nodes(nodes) = read(shared, Request::ListNodes).await? else {
        return Err(nonsense());
    };
    let Response::Queues(queues) = read(shared, Request::ListQueues).await? else {
        return Err(nonsense());
    };
    let last_day = Request::Report { last_ms: DAY_MS };
    let Response::Report(report) = read(shared, last_day).await? else {
        return Err(nonsense());
    };
    let Response::Policy(policy) = read(shared, Request::GetPolicy).await? else {
        return Err(nonsense());
    };
    let teams = teams(shared, &status).await?;
    let page = move || {
        let registry = &mut registry;
        of_cluster(registry, &status);
        of_masters(registry, &status);
        of_nodes(registry, &nodes);
        of_queues(registry, &queues);
        of_teams(registry, &teams);
        of_time(registry, report);
        of_policy(registry, &policy);
        super::encoded(registry)
    };
    shared.readers.run(berth_replica::Cost::Large, page).await?
}

/// Thousandths as what they are thousandths of.
fn whole(milli: u64) -> f64 {
    milli as f64 / 1_000.0
}

fn of_cluster(registry: &mut Registry, status: &StatusView) {
    let jobs = Family::<Labels, Gauge>::default();
    for (state, count) in &status.jobs {
        let labels = vec![("state", format!("{state:?}").to_lowercase())];
        jobs.get_or_create(&labels).set(signed(*count));
    }
    register(registry, &table::JOBS, jobs);
    let (used, usable) = status.milligpu;
    gauge(registry, &table::GPUS_USED_MILLI, signed(used));
    gauge(registry, &table::GPUS_USABLE_MILLI, signed(usable));
    counter(registry, &table::ROUNDS, status.rounds.0);
    real(
        registry,
        &table::ROUND_SECONDS,
        status.rounds.1 as f64 / 1e6,
    );
    gauge(registry, &table::ALARM, i64::from(!status.alarm.is_empty()));
}

fn of_masters(registry: &mut Registry, status: &StatusView) {
    let each_master = |value: fn(&StatusView, &MasterView) -> f64| {
        let masters = status.masters.iter();
        masters.map(move |master| {
            let labels = vec![("master", master.id.to_string())];
            (labels, value(status, master))
        })
    };
    each(
        registry,
        &table::MASTER_REACHABLE,
        each_master(|_, master| f64::from(u8::from(master.reachable || master.leader))),
    );
    each(
        registry,
        &table::MASTER_ENTRIES_BEHIND,
        each_master(|status, master| status.applied.saturating_sub(master.matched) as f64),
    );
}

/// As `berth nodes` has it.
fn state(node: &NodeView) -> &'static str {
    let own = node.health.iter().find(|health| health.gpu.is_none());
    match node.state {
        NodeState::Ready if own.is_some_and(|own| !own.stage.is_usable()) => "quarantined",
        NodeState::Ready => "ready",
        NodeState::Draining => "draining",
        NodeState::Lost => "lost",
    }
}

/// True for a node that its pool has given back: nobody misses it.
pub(super) fn is_away(node: &NodeView) -> bool {
    let is_gone = node.state == NodeState::Lost && node.jobs.is_empty();
    is_gone && node.spec.labels.contains_key(POOL_LABEL)
}

fn of_nodes(registry: &mut Registry, nodes: &[NodeView]) {
    let mut counts = [
        ("ready", 0),
        ("quarantined", 0),
        ("draining", 0),
        ("lost", 0),
    ];
    let nodes: Vec<&NodeView> = nodes.iter().filter(|node| !is_away(node)).collect();
    for node in &nodes {
        let count = counts.iter_mut().find(|(name, _)| *name == state(node));
        count.into_iter().for_each(|(_, count)| *count += 1);
    }
    let counts = counts.map(|(state, count)| (vec![("state", state.to_owned())], f64::from(count)));
    each(registry, &table::NODES, counts);
    let name = |node: &NodeView| ("node", node.spec.name.clone());
    each(
        registry,
        &table::NODE_STATE,
        (nodes.iter()).map(|node| (vec![name(node), ("state", state(node).to_owned())], 1.0)),
    );
    each(
        registry,
        &table::NODE_GPUS,
        (nodes.iter()).map(|node| (vec![name(node)], node.spec.gpus.len() as f64)),
    );
    each(
        registry,
        &table::NODE_GPUS_USED,
        nodes.iter().map(|node| {
            let used = node.used_milligpu.iter().map(|milli| u64::from(*milli));
            (vec![name(node)], whole(used.sum()))
        }),
    );
    each(
        registry,
        &table::NODE_GPUS_OUT_OF_SERVICE,
        nodes.iter().map(|node| {
            let out = |h: &&berth_types::HealthView| h.gpu.is_some() && !h.stage.is_usable();
            (
                vec![name(node)],
                node.health.iter().filter(out).count() as f64,
            )
        }),
    );
}

fn of_queues(registry: &mut Registry, queues: &[QueueView]) {
    let labels = |queue: &QueueView| vec![("queue", queue.name.clone())];
    each(
        registry,
        &table::QUEUE_JOBS_WAITING,
        (queues.iter()).map(|queue| (labels(queue), queue.pending as f64)),
    );
    each(
        registry,
        &table::QUEUE_GPUS_USED,
        (queues.iter()).map(|queue| (labels(queue), whole(queue.used_milligpu))),
    );
    each(
        registry,
        &table::QUEUE_GPUS_QUOTA,
        (queues.iter()).map(|queue| (labels(queue), whole(queue.rules.quota_milligpu))),
    );
    let limited = queues
        .iter()
        .filter(|queue| queue.rules.limit_milligpu != NO_LIMIT);
    each(
        registry,
        &table::QUEUE_GPUS_LIMIT,
        limited.map(|queue| (labels(queue), whole(queue.rules.limit_milligpu))),
    );
}

async fn teams(shared: &Shared, status: &StatusView) -> Result<Vec<(Team, TeamView)>, ApiError> {
    if status.cluster_version < berth_types::job_rules::REQUESTS_SINCE {
        return Ok(Vec::new());
    }
    let Response::Config { mut config, .. } = read(shared, Request::GetConfig).await? else {
        return Err(nonsense());
    };
    let Response::Teams(views) = read(shared, Request::ListTeams).await? else {
        return Err(nonsense());
    };
    let with_settings = |view: TeamView| Some((config.teams.remove(&view.name)?, view));
    Ok(views.into_iter().filter_map(with_settings).collect())
}

fn of_teams(registry: &mut Registry, teams: &[(Team, TeamView)]) {
    let mut series = |metric, value: fn(&Team, &TeamView) -> Option<f64>| {
        let all = teams.iter().filter_map(|(team, view)| {
            let labels = vec![("team", view.name.clone()), ("parent", team.parent.clone())];
            Some((labels, value(team, view)?))
        });
        each(registry, metric, all);
    };
    series(&table::TEAM_JOBS_WAITING, |_, view| {
        Some(view.pending as f64)
    });
    series(&table::TEAM_GPUS_USED, |_, view| {
        Some(view.used.get("gpus").copied().map_or(0.0, whole))
    });
    series(&table::TEAM_GPUS_QUOTA, |team, _| {
        Some(whole(
            team.quota.values().copied().fold(0, u64::saturating_add),
        ))
    });
    series(&table::TEAM_GPUS_LIMIT, |team, _| {
        team.limits.total.get("gpus").copied().map(whole)
    });
    series(&table::TEAM_BUDGET, |team, _| {
        team.budget.map(|budget| whole(budget.gpu_ms))
    });
    series(&table::TEAM_SPENT, |team, view| {
        team.budget.map(|_| whole(view.spent_gpu_ms))
    });
}

fn of_time(registry: &mut Registry, report: Report) {
    let (mut rows, mut others) = (report.rows, report.others);
    for row in rows.drain(rows.len().min(MOST_USERS)..) {
        others.add(&row.classes);
    }
    let series = |queue: &str, user: &str, classes: &Ledger| {
        let labels = |class: TimeClass| {
            vec![
                ("queue", queue.to_owned()),
                ("user", user.to_owned()),
                ("class", class.as_str().to_owned()),
            ]
        };
        let held = TimeClass::ALL
            .into_iter()
            .filter(|class| classes[*class] > 0);
        // Thousandths of a GPU times milliseconds.
        let held = held.map(|class| (labels(class), classes[class] as f64 / 1e6));
        held.collect::<Vec<_>>()
    };
    let rows = rows.iter();
    let all = rows.flat_map(|row| series(&row.queue, &row.user, &row.classes));
    each(
        registry,
        &table::GPU_TIME_SECONDS,
        all.chain(series("", "", &others)),
    );
}

fn of_policy(registry: &mut Registry, policy: &PolicyView) {
    let mode = Family::<Labels, Gauge>::default();
    for name in ["off", "shadow", "canary", "live"] {
        let is_on = policy.stage.mode.name() == name;
        let labels = vec![("mode", name.to_owned())];
        mode.get_or_create(&labels).set(i64::from(is_on));
    }
    register(registry, &table::POLICY_MODE, mode);
    let tally = &policy.tally;
    counter(registry, &table::POLICY_DECISIONS, tally.decisions);
    let fallbacks = Family::<Labels, Counter>::default();
    for (reason, count) in &tally.fallbacks {
        let labels = vec![("reason", reason.clone())];
        fallbacks.get_or_create(&labels).inc_by(*count);
    }
    register(registry, &table::POLICY_FALLBACKS, fallbacks);
    counter(registry, &table::POLICY_DIFFERING_JOBS, tally.differing);
    real(registry, &table::POLICY_REGRET, tally.regret);
}
