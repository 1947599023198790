//! The statements of `docs/operate/teams.md`, under every policy.

use std::sync::Arc;

use berth_state::apply::CommandResult;
use berth_state::{Command, query};
use berth_types::{
    Amounts, Booking, Budget, JobId, JobSpec, Period, Qos, QueueState, SiteConfig, Team,
};

use super::{HOUR, MINUTE, Site, policies};
use crate::lab;

fn amounts(resource: &str, count: u64) -> Amounts {
    Amounts::from([(resource.to_owned(), 1_000 * count)])
}

/// `TEAM`, or `TEAM/QOS`.
fn of(names: &str) -> impl Fn(&mut JobSpec) {
    move |spec| {
        let (account, qos) = names.split_once('/').unwrap_or((names, ""));
        spec.booking = Some(Arc::new(Booking {
            account: account.into(),
            qos: qos.into(),
            ..Booking::default()
        }));
    }
}

impl Site {
    /// `vision` and `speech` are in `research`, and `ads` is beside that.
    fn with_teams(policy: &str, nodes: &[u16]) -> Self {
        let mut site = Self::new(policy, nodes);
        site.configure(|config| {
            for (name, parent) in [
                ("research", ""),
                ("vision", "research"),
                ("speech", "research"),
                ("ads", ""),
            ] {
                config.teams.insert(
                    name.into(),
                    Team {
                        parent: parent.into(),
                        members: vec!["*".into()],
                        ..Team::default()
                    },
                );
            }
            for (name, priority, preemptible) in [
                ("spot", -5, Some(true)),
                ("high", 5, None),
                ("safe", 0, Some(false)),
            ] {
                config.qos.insert(
                    name.into(),
                    Qos {
                        priority,
                        preemptible,
                        ..Qos::default()
                    },
                );
            }
        });
        site
    }

    pub(super) fn configure(&mut self, change: impl FnOnce(&mut SiteConfig)) {
        let mut config = query::config(&self.lab.state);
        change(&mut config);
        assert_eq!(
            self.lab.commit(Command::ApplyConfig(config.into(), None)),
            CommandResult::Done
        );
    }

    fn set_team(&mut self, name: &str, change: impl FnOnce(&mut Team)) {
        self.configure(|config| change(config.teams.get_mut(name).expect("it exists")));
    }

    fn why(&self, job: JobId) -> String {
        let why = berth_planner::why(
            &self.lab.state,
            &self.lab.state.jobs[&job],
            None,
            self.lab.now_ms,
        );
        format!("{}: {}", why.reason, why.text)
    }

    fn stays_pending(&mut self, workers: u32, set: impl FnOnce(&mut JobSpec), why: &str) -> JobId {
        let job = self.submit(workers, set);
        self.pass(7 * MINUTE);
        assert!(
            !self.runs(job) && self.why(job).contains(why),
            "{}",
            self.why(job)
        );
        job
    }
}

#[test]
fn the_limit_of_each_level_holds_and_why_names_it() {
    for policy in policies() {
        let mut site = Site::with_teams(policy, &[8, 8]);
        site.set_team("research", |team| team.limits.total = amounts("gpus", 6));
        site.set_team("vision", |team| team.limits.total = amounts("gpus", 4));
        let first = site.start(4, of("vision"));
        site.stays_pending(
            1,
            of("vision"),
            "AssocGrpGRES: team vision has a limit of 4",
        );
        let sibling = site.stays_pending(3, of("speech"), "team research has a limit of 6");
        site.start(8, of("ads"));
        site.lab.end(first, 0);
        site.pass(7 * MINUTE);
        assert!(site.runs(sibling));
    }
}

#[test]
fn an_elastic_job_takes_the_size_that_its_limits_leave() {
    for policy in policies() {
        let mut site = Site::with_teams(policy, &[8]);
        site.set_team("research", |team| team.limits.total = amounts("gpus", 3));
        let job = site.start(2, |spec| {
            of("vision")(spec);
            (spec.groups[0].max_workers, spec.borrow) = (8, Some(true));
        });
        site.lab.save(job);
        site.pass(HOUR);
        assert!((2..=3).contains(&site.size(job)));
        site.start(1, of("speech"));
    }
}

#[test]
fn unused_quota_goes_to_the_sibling_first_and_comes_back() {
    for policy in policies() {
        let mut site = Site::with_teams(policy, &[8]);
        site.set_team("vision", |team| team.quota = amounts("gpus", 4));
        let borrowers = [(); 2].map(|()| site.start(4, of("ads")));
        let sibling = site.start(4, of("speech"));
        assert_eq!(
            borrowers
                .iter()
                .filter(|job| site.is_undisturbed(**job))
                .count(),
            1
        );
        site.stays_pending(4, of("speech"), "Resources");
        site.start(4, of("vision"));
        site.pass(HOUR);
        assert!(!site.runs(sibling) && borrowers.iter().any(|job| site.is_undisturbed(*job)));
    }
}

#[test]
fn a_parent_at_its_limit_keeps_nobody_from_a_quota_or_a_higher_qos() {
    for (policy, holder) in
        policies().flat_map(|policy| [(policy, "speech"), (policy, "speech/spot")])
    {
        let mut site = Site::with_teams(policy, &[8, 8]);
        site.set_team("research", |team| team.limits.total = amounts("gpus", 4));
        if holder == "speech" {
            site.set_team("vision", |team| team.quota = amounts("gpus", 2));
        }
        let holders = [(); 2].map(|()| site.start(2, of(holder)));
        let outsider = site.start(2, of("ads/spot"));
        site.start(2, of("vision"));
        site.pass(HOUR);
        assert_eq!(
            holders
                .iter()
                .filter(|job| site.is_undisturbed(**job))
                .count(),
            1
        );
        assert!(site.is_undisturbed(outsider));
    }
}

#[test]
fn a_qos_decides_who_goes_first_and_who_can_be_preempted() {
    for policy in policies() {
        let mut site = Site::with_teams(policy, &[4]);
        let spot = site.start(4, of("vision/spot"));
        let safe = site.start(4, of("ads/safe"));
        assert!(!site.runs(spot));
        let normal = site.stays_pending(4, of("speech"), "Resources");
        let high = site.stays_pending(4, of("ads/high"), "Resources");
        assert!(
            site.why(normal)
                .contains("behind team ads, whose next job has a higher QOS")
        );
        site.set_team("speech", |team| team.quota = amounts("gpus", 4));
        site.pass(HOUR);
        assert!(site.is_undisturbed(safe));
        site.set_team("speech", |team| team.quota.clear());
        site.lab.end(safe, 0);
        site.pass(7 * MINUTE);
        assert!(site.runs(high));
    }
}

#[test]
fn quotas_and_limits_of_a_model_hold_for_jobs_that_name_none() {
    for policy in policies() {
        let mut site = Site::with_teams(policy, &[2]);
        site.lab.add_node(lab::node("new", 4, "h100"));
        site.set_team("ads", |team| team.limits.total = amounts("gpus:h100", 2));
        let jobs = [(); 2].map(|()| site.start(2, of("ads")));
        site.stays_pending(1, of("ads"), "a limit of 2 h100 GPUs");
        site.set_team("vision", |team| team.quota = amounts("gpus:h100", 4));
        site.start(4, of("vision"));
        let views = query::team_views(&site.lab.state, 0);
        assert_eq!(
            (&*views[3].name, views[3].used["gpus:h100"]),
            ("vision", 4_000)
        );
        assert!(jobs.iter().any(|job| site.is_undisturbed(*job)));
    }
}

#[test]
fn small_jobs_do_not_starve_a_large_one_at_a_shared_limit() {
    for policy in policies() {
        let mut site = Site::with_teams(policy, &[8]);
        site.set_team("research", |team| team.limits.total = amounts("gpus", 4));
        let mut small = site.start(1, of("speech"));
        let large = site.submit(4, of("vision"));
        for _ in 0..4 {
            let next = site.submit(1, of("speech"));
            site.pass(HOUR);
            if site.runs(small) {
                site.lab.end(std::mem::replace(&mut small, next), 0);
            }
        }
        assert!(site.runs(large));
    }
}

#[test]
fn nothing_starts_on_a_spent_budget_until_it_is_renewed() {
    for policy in policies() {
        let mut site = Site::with_teams(policy, &[8]);
        site.lab.now_ms = Period::Month.around(site.lab.now_ms).end;
        let first = site.start(4, of("vision"));
        site.pass(3 * HOUR);
        let budget = Budget {
            gpu_ms: 10 * HOUR,
            period: Period::Month,
            is_strict: false,
        };
        site.set_team("research", |team| team.budget = Some(budget));
        let second = site.stays_pending(
            1,
            of("speech"),
            "team research has spent its budget of 10 GPU-hours a month",
        );
        site.start(1, of("ads"));
        assert!(site.is_undisturbed(first));
        let renews_ms = Period::Month.around(site.lab.now_ms).end;
        assert!(site.round().wake_ms.is_some_and(|at_ms| at_ms <= renews_ms));
        site.pass(renews_ms - site.lab.now_ms);
        assert!(site.runs(second));
    }
}

#[test]
fn a_strict_budget_counts_the_time_limits_of_running_jobs() {
    for policy in policies() {
        let mut site = Site::with_teams(policy, &[8]);
        let budget = Budget {
            gpu_ms: 10 * HOUR,
            period: Period::Total,
            is_strict: true,
        };
        site.set_team("ads", |team| team.budget = Some(budget));
        let lasting = |hours: u64| {
            move |spec: &mut JobSpec| {
                of("ads")(spec);
                spec.time_limit_ms = hours * HOUR;
            }
        };
        let first = site.start(2, lasting(3));
        let second = site.stays_pending(2, lasting(3), "4 GPU-hours left");
        site.stays_pending(2, lasting(0), "AssocGrpGRESMinutes");
        site.start(2, lasting(1));
        site.lab.end(first, 0);
        site.pass(7 * MINUTE);
        assert!(site.runs(second));
    }
}

#[test]
fn a_paused_queue_starts_nothing_and_stops_nothing() {
    for policy in policies() {
        let mut site = Site::new(policy, &[8]);
        let first = site.start(1, |_| {});
        site.configure(|config| {
            config
                .queues
                .entry("default".into())
                .or_default()
                .terms
                .state = QueueState::Paused
        });
        let second = site.stays_pending(1, |spec| spec.priority = 9, "PartitionDown");
        site.configure(|config| config.queues.clear());
        site.pass(7 * MINUTE);
        assert!(site.is_undisturbed(first) && site.runs(second));
    }
}

#[test]
fn a_node_that_jobs_share_counts_once() {
    for policy in policies() {
        let mut site = Site::with_teams(policy, &[8, 2]);
        site.set_team("research", |team| {
            team.limits.total = Amounts::from([("nodes".to_owned(), 1)])
        });
        let gpus = |team, gpus: u32| {
            move |spec: &mut JobSpec| {
                of(team)(spec);
                spec.groups[0].resources.milligpu = 1_000 * gpus;
            }
        };
        site.start(1, gpus("vision", 4));
        // These would fit the other node best.
        site.start(1, gpus("speech", 2));
        site.start(1, gpus("vision", 2));
        site.stays_pending(1, of("vision"), "team research has a limit of 1 node");
    }
}

#[test]
fn nodes_are_held_for_a_team_below_its_share_but_not_against_a_quota() {
    for policy in ["fifo", "learned"] {
        let mut site = Site::with_teams(policy, &[2, 2, 2]);
        let small = [(); 6].map(|()| site.start(1, of("ads")));
        site.pass(HOUR);
        let large = [(); 2].map(|()| {
            site.submit(1, |spec| {
                of("vision")(spec);
                spec.groups[0].resources.milligpu = 2_000;
            })
        });
        site.lab.end(small[0], 0);
        site.lab.end(small[2], 0);
        let next = site.stays_pending(1, of("ads"), "Priority");
        site.set_team("ads", |team| team.quota = amounts("gpus", 5));
        site.lab.end(small[1], 0);
        site.pass(7 * MINUTE);
        assert!(site.runs(next) && site.runs(large[0]));
    }
}

#[test]
fn a_job_that_is_scaled_up_reclaims_its_quota_and_no_more() {
    for (policy, (workers, size, spared)) in
        policies().flat_map(|policy| [(policy, (4, 4, 2)), (policy, (6, 2, 3))])
    {
        let mut site = Site::with_teams(policy, &[8]);
        site.set_team("vision", |team| team.quota = amounts("gpus", 4));
        let job = site.start(2, of("vision"));
        let borrowers = [(); 3].map(|()| site.start(2, of("ads")));
        site.lab.commit(Command::ScaleJob {
            job,
            group: 0,
            min_workers: workers,
            max_workers: workers,
            user: String::new(),
        });
        site.pass(7 * MINUTE);
        let undisturbed = borrowers.iter().filter(|job| site.is_undisturbed(**job));
        assert_eq!(
            (site.size(job), undisturbed.count()),
            (size, spared),
            "{policy}"
        );
    }
}

#[test]
fn a_new_budget_counts_what_a_deleted_team_below_it_has_used() {
    let mut site = Site::with_teams("fifo", &[8]);
    site.lab.now_ms = Period::Year.around(site.lab.now_ms).end;
    let first = site.start(4, of("vision"));
    site.pass(3 * HOUR);
    site.lab.end(first, 0);
    site.configure(|config| _ = config.teams.remove("vision"));
    site.pass(24 * HOUR);
    let budget = |period| {
        Some(Budget {
            gpu_ms: 10 * HOUR,
            period,
            is_strict: false,
        })
    };
    site.set_team("research", |team| team.budget = budget(Period::Day));
    site.start(1, of("speech"));
    site.set_team("research", |team| team.budget = budget(Period::Year));
    site.stays_pending(1, of("speech"), "has spent its budget");
}

#[test]
fn usage_is_recorded_by_gpu_model_once_all_masters_can() {
    for version in [17, 18] {
        let mut site = Site::with_teams("fifo", &[2]);
        site.lab.state.cluster_version = version;
        site.lab.add_node(lab::node("small", 1, "t4"));
        let jobs = [(); 3].map(|()| site.submit(1, of("vision")));
        site.pass(0);
        site.pass(2 * HOUR);
        site.lab.end(jobs[0], 0);
        let usage = query::team_usage(&site.lab.state, 0, u64::MAX, site.lab.now_ms);
        let mut expected = Amounts::from([("a100".into(), 4 * HOUR), ("t4".into(), 2 * HOUR)]);
        expected.retain(|_, _| version == 18);
        assert_eq!(usage.rows[0].gpu_ms, 6 * HOUR);
        assert_eq!(usage.rows[0].gpu_ms_by_model, expected);
    }
}
