//! Tests of priorities, quotas and queue limits under policies that allocate GPUs by utility.

use berth_api::{Request, Response};
use berth_types::{GpuBudget, JobSpec, QueueChange, SiteConfig, Team};

use super::master::{TestMaster, gang};

/// Long enough for a job to be measured and to reach its best size.
const SETTLE_MS: u64 = 300_000;
const POLICIES: [&str; 2] = ["flow", "learned"];

/// A cluster of one node with four GPUs, with `change` applied to the queue `a`.
fn master_with_queue(policy: &str, change: QueueChange) -> TestMaster {
    let mut master = TestMaster::new(crate::policy(policy), &[4]);
    master.call(Request::SetQueue {
        name: "a".into(),
        change,
    });
    master
}

fn quota(gpus: u64) -> QueueChange {
    QueueChange {
        quota_milligpu: Some(1_000 * gpus),
        ..QueueChange::default()
    }
}

fn gang_in_queue(min_workers: u32, max_workers: u32) -> JobSpec {
    JobSpec {
        queue: "a".into(),
        ..gang("bert-1", min_workers, max_workers)
    }
}

#[test]
fn job_grows_to_its_queue_limit_and_others_get_the_rest() {
    for policy in POLICIES {
        let limit = QueueChange {
            limit_milligpu: Some(2_000),
            ..QueueChange::default()
        };
        let mut master = master_with_queue(policy, limit);
        let limited = master.submit(gang_in_queue(1, 4));
        master.advance(SETTLE_MS);
        assert_eq!(master.workers(limited), 2, "{policy}");
        let other = master.submit(gang("gpt", 1, 4));
        master.advance(2 * SETTLE_MS);
        assert_eq!(master.workers(other), 2, "{policy}");
    }
}

#[test]
fn queue_reclaims_its_quota_from_a_borrower() {
    for policy in POLICIES {
        let mut master = master_with_queue(policy, quota(3));
        let borrower = master.submit(gang("gpt", 1, 4));
        master.advance(SETTLE_MS);
        assert_eq!(master.workers(borrower), 4, "{policy}");
        let owner = master.submit(gang_in_queue(3, 3));
        master.advance(60_000);
        let workers = [borrower, owner].map(|job| master.workers(job));
        assert_eq!(workers, [1, 3], "{policy}");
    }
}

#[test]
fn higher_priority_goes_first() {
    for policy in POLICIES {
        let mut master = master_with_queue(policy, QueueChange::default());
        let low = master.submit(gang("gpt", 1, 4));
        master.advance(SETTLE_MS);
        let mut spec = gang("bert-1", 4, 4);
        spec.priority = 1;
        let high = master.submit(spec);
        master.advance(60_000);
        let workers = [low, high].map(|job| master.workers(job));
        assert_eq!(workers, [0, 4], "{policy}");
    }
}

#[test]
fn quota_in_use_is_never_lent() {
    for policy in POLICIES {
        let mut master = master_with_queue(policy, quota(3));
        let owner = master.submit(gang_in_queue(1, 4));
        master.advance(SETTLE_MS);
        assert_eq!(master.workers(owner), 4, "{policy}");
        for name in ["gpt", "eval"] {
            master.submit(gang(name, 1, 2));
            master.advance(4 * SETTLE_MS);
            assert!(master.workers(owner) >= 3, "{policy}");
        }
    }
}

#[test]
fn small_job_of_higher_priority_preempts_a_large_one() {
    for policy in POLICIES {
        let mut master = master_with_queue(policy, QueueChange::default());
        let jobs = [(0, 1), (1, 4), (2, 1)].map(|(priority, workers)| {
            let mut spec = gang("bert", workers, workers);
            spec.priority = priority;
            let job = master.submit(spec);
            master.advance(60_000);
            job
        });
        let workers = jobs.map(|job| master.workers(job));
        // The last job evicts the large one, which makes room for the first again.
        assert_eq!(workers, [1, 0, 1], "{policy}");
    }
}

#[test]
fn jobs_of_a_queue_share_its_quota() {
    for policy in POLICIES {
        let mut master = master_with_queue(policy, quota(4));
        let first = master.submit(gang_in_queue(1, 4));
        master.advance(SETTLE_MS);
        assert_eq!(master.workers(first), 4, "{policy}");
        let second = master.submit(gang_in_queue(1, 4));
        master.advance(60_000);
        assert!(master.workers(first) > 0, "{policy}");
        assert!(master.workers(second) > 0, "{policy}");
    }
}

#[test]
fn no_start_is_predicted_while_the_team_may_not_run_the_job() {
    let mut master = TestMaster::new(crate::policy("learned"), &[4]);
    let configure = |master: &mut TestMaster, change: fn(&mut Team)| {
        let mut team = Team {
            members: vec!["*".into()],
            ..Team::default()
        };
        change(&mut team);
        let config = SiteConfig {
            teams: [("lab".into(), team)].into(),
            ..SiteConfig::default()
        };
        let response = master.call(Request::ApplyConfig {
            config: config.into(),
            revision: None,
            known_version: SiteConfig::VERSION,
        });
        assert!(matches!(response, Response::Done(_)), "{response:?}");
        master.advance(3_000);
    };
    configure(&mut master, |_| {});
    let mut spec = gang("gpt", 4, 4);
    spec.time_limit_ms = 3_600_000;
    master.submit(spec.clone());
    let job = master.submit(spec);

    let mut is_predicted = |change: fn(&mut Team)| {
        configure(&mut master, change);
        let response = master.call(Request::Why { job });
        matches!(response, Response::Why(explanation) if explanation.expected.is_some())
    };
    // A new weight does not block the job.
    assert!(is_predicted(|team| team.weight = 2));
    let spent_budget: fn(&mut Team) = |team| {
        team.budget = Some(GpuBudget {
            gpu_ms: 1,
            ..GpuBudget::default()
        });
    };
    let no_members: fn(&mut Team) = |team| team.members.clear();
    let no_jobs: fn(&mut Team) = |team| team.limits.total = [("jobs".into(), 0)].into();
    assert!(!is_predicted(spent_budget));
    assert!(!is_predicted(no_members));
    assert!(!is_predicted(no_jobs));
    // The prediction returns once the restrictions are lifted.
    assert!(is_predicted(|_| {}));
}
