//! Teams and QOS in a replay. Recorded jobs were admitted once, so only what decides when they start is kept.

use std::sync::Arc;

use berth_types::{Clearance, JobSpec, QueueTerms, SiteConfig, UsageLimits};

use super::Trace;

/// Without limits that would refuse a recorded job, or cut it short.
fn relax(limits: &mut UsageLimits) {
    limits.total.remove("submitted");
    limits.per_user.remove("submitted");
    limits.time_limit_ms = 0;
}

/// A configuration under which each job of a trace counts for the team and the QOS that it names.
pub(super) fn for_replay(site: &SiteConfig, trace: &Trace) -> SiteConfig {
    let mut site = site.clone();
    let has_time_limits = trace.jobs.iter().all(|job| job.spec.time_limit_ms > 0);
    for (name, team) in &mut site.teams {
        // See `as_replayed`.
        (team.groups, team.qos) = (vec![name.clone()], Vec::new());
        relax(&mut team.limits);
        (team.budget.iter_mut()).for_each(|budget| budget.is_strict &= has_time_limits);
        for member in team.overrides.values_mut() {
            relax(&mut member.limits);
            (member.qos, member.queues) = Default::default();
        }
    }
    for qos in site.qos.values_mut() {
        relax(&mut qos.limits);
        qos.per_team.remove("submitted");
        qos.users.clear();
    }
    for name in trace.jobs.iter().map(|job| job.spec.qos()) {
        if !site.qos.is_empty() && !site.qos.contains_key(name) {
            site.qos.insert(name.to_owned(), Default::default());
        }
    }
    for queue in site.queues.values_mut() {
        let terms = std::mem::take(&mut queue.terms);
        queue.terms = QueueTerms {
            share_gpus: terms.share_gpus,
            user_limit_milligpu: terms.user_limit_milligpu,
            user_limit_jobs: terms.user_limit_jobs,
            fair_share: terms.fair_share,
            min_run_ms: terms.min_run_ms,
            max_delay_ms: terms.max_delay_ms,
            strict_backfill: terms.strict_backfill,
            strict_fair_share: terms.strict_fair_share,
            limits_qos: terms.limits_qos,
            tier: terms.tier,
            preemptible: terms.preemptible,
            ..QueueTerms::default()
        };
    }
    site
}

/// A job with the nodes and defaults that its own cluster has filled in, and as a member of the team that it names.
pub(super) fn as_replayed(spec: &Arc<JobSpec>, has_site: bool) -> Arc<JobSpec> {
    let account =
        Some(spec.booked(|booking| &booking.account)).filter(|name| has_site && !name.is_empty());
    if spec.requested.is_none() && spec.clearance.is_none() && account.is_none() {
        return Arc::clone(spec);
    }
    Arc::new(JobSpec {
        priority: if has_site {
            spec.own_priority()
        } else {
            spec.priority
        },
        requested: None,
        clearance: account.map(|team| {
            Arc::new(Clearance {
                groups: vec![team.to_owned()],
                ..Clearance::default()
            })
        }),
        ..JobSpec::clone(spec)
    })
}
