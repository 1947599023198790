//! Views of the site configuration, the teams and their usage.

use std::collections::BTreeMap;

use berth_types::{
    DEFAULT_QUEUE, MILLI, QueueConfig, SiteConfig, TeamUsage, TeamUsageRow, TeamView,
    TrackedResource,
};

use crate::{State, USAGE_WINDOW_MS};

/// All queues, teams and QOS.
pub fn site_config(state: &State) -> SiteConfig {
    let queues = state.queues.iter().map(|(name, queue)| {
        let quota = queue.quota;
        let limits = super::queues::effective_limits(state, name);
        (name.to_string(), QueueConfig { quota, limits })
    });
    // `default` exists implicitly, so it is listed only if it has settings.
    let queues =
        queues.filter(|(name, queue)| name != DEFAULT_QUEUE || *queue != QueueConfig::default());
    SiteConfig {
        queues: queues.collect(),
        ..SiteConfig::clone(&state.teams.config)
    }
}

/// All teams, by name.
pub fn team_views(state: &State, now_ms: u64) -> Vec<TeamView> {
    let tree = &state.teams.tree;
    let mut pending = vec![0; tree.id_count()];
    for (key, group) in &state.request_groups {
        for team in tree.lineage(key.spec().team()) {
            pending[team.id.index()] += group.len() as u64;
        }
    }

    let teams = tree.ids.values().filter_map(|id| tree.get(*id));
    let views = teams.map(|team| {
        let record = state.teams.record(team.id);
        let running = &record.running;
        let common = ["gpus", "cpus", "memory", "nodes", "jobs"].map(str::to_owned);
        let models = running.models.keys().map(|model| format!("gpus:{model}"));
        let used = common.into_iter().chain(models).filter_map(|name| {
            let amount = running.get(TrackedResource::parse(&name)?);
            Some((name, amount))
        });
        let period = team.budget.map(|budget| budget.period);
        let renews_ms = period.map(|period| period.containing(now_ms).end);
        TeamView {
            name: team.name.clone(),
            used: used.collect(),
            pending: pending[team.id.index()],
            average_milligpu: record.usage_at(None, now_ms) / USAGE_WINDOW_MS,
            spent_gpu_ms: period.map_or(0, |period| {
                record.spent_at(period, now_ms) / u64::from(MILLI)
            }),
            // A budget that never renews has a period that ends at `u64::MAX`, and is shown with 0.
            renews_ms: renews_ms.filter(|ms| *ms < u64::MAX).unwrap_or(0),
        }
    });
    views.collect()
}

/// Returns the allocated time by team and user, including that of running jobs.
pub fn team_usage(state: &State, from_ms: u64, to_ms: u64, now_ms: u64) -> TeamUsage {
    let teams = &state.teams;
    let cost = state.hours.costs.report(from_ms..to_ms, now_ms);
    let span = teams.periods.align_to_rows(from_ms..to_ms);
    let to_ms = span.end.min(now_ms);

    // The history has each job only up to its last change. The time since then follows from its current charge.
    let ongoing = teams.charges.values().map(|charge| {
        let ms = to_ms.saturating_sub(charge.since_ms.max(span.start));
        let time =
            [charge.running.milligpu, charge.running.millicpu].map(|rate| rate.saturating_mul(ms));
        (teams.tree.name(charge.team), charge.user.as_str(), time)
    });
    let mut sums: BTreeMap<(&str, &str), [u64; 2]> = BTreeMap::new();
    let all_rows = teams.periods.rows(span.clone()).chain(ongoing);
    for (team, user, [gpu_time, cpu_time]) in all_rows.filter(|(.., time)| *time != [0; 2]) {
        let [gpu_ms, cpu_ms] = sums.entry((team, user)).or_default();
        *gpu_ms = gpu_ms.saturating_add(gpu_time / u64::from(MILLI));
        *cpu_ms = cpu_ms.saturating_add(cpu_time / u64::from(MILLI));
    }

    let ongoing_models = teams.charges.values().flat_map(|charge| {
        let ms = to_ms.saturating_sub(charge.since_ms.max(span.start));
        let team = teams.tree.name(charge.team);
        let user = charge.user.as_str();
        charge
            .milligpu_by_model
            .iter()
            .map(move |(model, rate)| (team, user, model.as_str(), rate.saturating_mul(ms)))
    });
    let mut by_model: BTreeMap<(&str, &str), BTreeMap<String, u64>> = BTreeMap::new();
    let model_rows = teams.periods.model_rows(span.clone()).chain(ongoing_models);
    for (team, user, model, time) in model_rows.filter(|(.., time)| *time > 0) {
        let models = by_model.entry((team, user)).or_default();
        let sum = models.entry(model.to_owned()).or_default();
        *sum = sum.saturating_add(time / u64::from(MILLI));
    }

    let rows = sums
        .into_iter()
        .map(|((team, user), [gpu_ms, cpu_ms])| TeamUsageRow {
            team: team.to_owned(),
            user: user.to_owned(),
            gpu_ms,
            cpu_ms,
            gpu_ms_by_model: by_model.remove(&(team, user)).unwrap_or_default(),
        });
    TeamUsage {
        from_ms: span.start.min(to_ms),
        to_ms,
        rows: rows.collect(),
        cost,
    }
}
