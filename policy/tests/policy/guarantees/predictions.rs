//! Backfill by predicted runtimes, expedited jobs, and the bounds on both.

use berth_planner::policy::ProposedBundle;
use berth_planner::{Planner, Proposal, Rest, RuntimePredictions};
use berth_state::BackfillPhase;
use berth_types::{JobId, QueueTerms};

use super::order::{of, site};
use super::{HOUR, MINUTE, Site, policies};

impl Site {
    pub(super) fn set_terms(&mut self, set: impl Fn(&mut QueueTerms)) {
        self.configure(|config| {
            set(&mut config
                .queues
                .get_mut("default")
                .expect("it has settings")
                .terms)
        });
    }

    fn finish(&mut self, user: &str, expected_ms: u64, ran_ms: u64) {
        let job = self.submit(1, of(user, expected_ms));
        self.round();
        self.pass(ran_ms);
        self.lab.end(job, 0);
    }

    /// A gang for all four GPUs, which has waited for three hours, and is due in about two more.
    fn block_gang(&mut self) -> JobId {
        self.start(1, of("ann", 5 * HOUR));
        let gang = self.submit(4, of("bo", HOUR));
        self.lab
            .commit(berth_state::Command::RecordTurns(vec![gang]));
        self.pass(3 * HOUR);
        gang
    }
}

#[test]
fn a_short_estimate_backfills_ahead_of_an_overdue_gang_on_new_clusters_or_by_choice() {
    for policy in ["learned", "fifo", "fifo:backfill=greedy", "sjf"] {
        for (initial_version, strict, backfills) in [
            (18, None, true),
            (18, Some(true), false),
            (0, None, false),
            (0, Some(false), true),
        ] {
            let mut site = site(policy, &[1; 4]);
            site.lab.state.initial_version = initial_version;
            site.set_terms(|terms| terms.strict_backfill = strict);
            site.block_gang();
            let jobs = [9 * HOUR, 0, 5_000, 5_000].map(|ms| site.submit(1, of("cy", ms)));
            site.round();
            assert_eq!(
                jobs.map(|job| site.runs(job)),
                [false, false, backfills, backfills]
            );
        }
    }
}

#[test]
fn the_estimates_of_a_user_who_overruns_count_less_also_under_the_next_leader() {
    for policy in ["learned", "fifo"] {
        let mut site = site(policy, &[1; 4]);
        (0..3).for_each(|_| site.finish("cy", MINUTE, 12 * HOUR));
        (site.policy, site.planner) = (crate::policy(policy), Planner::new());
        site.block_gang();
        let jobs = ["cy", "di"].map(|user| site.submit(1, of(user, MINUTE)));
        site.round();
        assert_eq!(jobs.map(|job| site.runs(job)), [false, true]);
    }
}

#[test]
fn past_runtimes_stand_in_for_an_estimate() {
    let mut site = site("learned", &[1; 4]);
    for _ in 0..5 {
        site.finish("cy", 0, MINUTE);
        site.finish("di", 0, 30 * HOUR);
    }
    site.block_gang();
    let jobs = ["di", "cy"].map(|user| site.submit(1, of(user, 0)));
    site.round();
    assert_eq!(jobs.map(|job| site.runs(job)), [false, true]);
}

#[test]
fn ever_new_users_who_understate_delay_a_gang_by_its_window() {
    for policy in policies() {
        let mut site = site(policy, &[2]);
        site.start(1, of("ann", HOUR));
        let gang = site.submit(2, of("bo", 40 * HOUR));
        // The maximum delay, a window of that and four predicted waits of under an hour, and the jobs that run by then.
        let mut half_hours = 0..2 * (2 + 2 + 4 + 1);
        while !site.runs(gang) {
            let number = half_hours.next().expect("the gang starts within the bound");
            site.submit(1, of(&format!("user{number}"), MINUTE));
            site.pass(30 * MINUTE);
            if let Some(oldest) = site.lab.state.active.get_min().filter(|job| **job != gang) {
                site.lab.end(*oldest, 0);
            }
        }
    }
}

#[test]
fn no_prediction_keeps_a_window_open_beyond_36_maximum_delays() {
    let mut site = site("fifo", &[1; 4]);
    let gang = site.block_gang();
    for hour in 0..80 {
        let job = site.submit(1, of("cy", 0));
        let ends = site
            .lab
            .state
            .active
            .iter()
            .map(|id| (site.lab.now_ms + 9_000 * HOUR, *id));
        let proposal = Proposal {
            bundles: vec![ProposedBundle::start(job)],
            runtimes: Some(RuntimePredictions {
                ends: ends.collect(),
                waiting: [(job, 1)].into(),
            }),
            ..Proposal::default()
        };
        site.lab.carry_out(&berth_planner::plan(
            &site.lab.view(),
            &proposal,
            &site.lab.limits,
        ));
        assert_eq!(
            site.lab.state.active.contains(&job),
            hour < 72,
            "hour {hour}"
        );
        if hour < 72 {
            site.lab.end(job, 0);
        }
        site.lab.now_ms += HOUR;
    }
    let state = &site.lab.state;
    assert_eq!(
        state.backfill_phase(&state.jobs[&gang], site.lab.now_ms),
        BackfillPhase::Closed
    );
}

#[test]
fn a_policy_can_expedite_only_a_user_within_their_share() {
    for (expedited, strict, first) in [(1, None, 1), (2, None, 0), (1, Some(true), 0)] {
        let mut site = site("fifo", &[1]);
        site.set_terms(|terms| terms.strict_fair_share = strict);
        let users = [("ann", 1), ("bo", 2), ("cy", 9)];
        users
            .iter()
            .for_each(|(user, hours)| site.finish(user, 0, hours * HOUR));
        let jobs = users.map(|(user, _)| site.submit(1, of(user, 0)));
        let proposal = Proposal {
            rest: Rest::InTurn,
            expedited: [(jobs[expedited], 0)].into(),
            ..Proposal::default()
        };
        let plan = berth_planner::plan(&site.lab.view(), &proposal, &site.lab.limits);
        assert_eq!(plan.bundles[0].starts[0].job, jobs[first]);
    }
}

#[test]
fn a_start_estimate_rests_on_similar_jobs_or_on_the_time_limit() {
    for (smoke_limit_ms, limit_ms, hours) in [
        (5 * MINUTE, 48 * HOUR, Some(47)),
        (0, 48 * HOUR, Some(47)),
        (5 * MINUTE, 0, None),
        (0, 0, None),
    ] {
        let mut site = site("learned", &[1]);
        for _ in 0..4 {
            let job = site.submit(1, |spec| spec.time_limit_ms = smoke_limit_ms);
            site.round();
            site.pass(12_000);
            site.lab.end(job, 0);
        }
        site.submit(1, |spec| {
            (spec.name, spec.time_limit_ms) = ("pretrain".into(), limit_ms)
        });
        site.round();
        let next = site.submit(1, |_| {});
        site.lab.now_ms += 1_000;
        let expected = site.round().foreseen.expect("it is due")[&next].expected;
        assert_eq!(
            expected.map(|start| (start.at_ms - site.lab.now_ms) / HOUR),
            hours
        );
    }
}
