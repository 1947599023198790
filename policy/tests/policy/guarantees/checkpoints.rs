//! What Berth does unasked changes no result and loses no work.

use berth_state::Command;
use berth_state::apply::CommandResult;
use berth_types::{JobId, JobSpec, TaskExit, TaskInventory, Watch};

use super::{HOUR, MINUTE, Site, policies};

fn borrower(spec: &mut JobSpec) {
    (spec.groups[0].max_workers, spec.borrow) = (4, Some(true));
    spec.checkpoint.watch = Some(
        Watch {
            pattern: "model.pt".to_owned(),
            complete: String::new(),
        }
        .into(),
    );
}

/// A job that has saved and runs with one worker, beside three GPUs that have just become idle.
fn beside_idle_gpus(policy: &str, set: impl FnOnce(&mut JobSpec)) -> (Site, JobId) {
    let mut site = Site::new(policy, &[4]);
    let other = site.start(3, |_| {});
    let job = site.start(1, set);
    site.lab.save(job);
    site.lab.now_ms += 7 * MINUTE;
    site.lab.end(other, 0);
    (site, job)
}

fn miss_request(site: &mut Site, job: JobId) {
    site.round();
    let epoch = site.lab.state.jobs[&job].epoch;
    assert_eq!(
        site.lab.commit(Command::WithdrawEviction { job, epoch }),
        CommandResult::Done
    );
}

#[test]
fn a_range_alone_lets_nobody_resize_a_job_even_at_a_restart() {
    for policy in policies() {
        let (mut site, job) = beside_idle_gpus(policy, |spec| spec.groups[0].max_workers = 4);
        site.pass(HOUR);
        assert!(site.is_undisturbed(job));
        site.lab.end(job, 1);
        site.pass(HOUR);
        assert_eq!(site.size(job), 1);
    }
}

#[test]
fn a_job_that_saves_on_its_own_schedule_grows_and_shrinks_right_after_a_checkpoint() {
    for policy in ["learned", "fifo"] {
        let (mut site, job) = beside_idle_gpus(policy, borrower);
        miss_request(&mut site, job);
        site.pass(HOUR);
        assert!(site.is_undisturbed(job) && site.lab.state.reservations.is_empty());
        site.lab.save(job);
        site.pass(100);
        assert_eq!(site.size(job), 4);
        let waiting = site.submit(2, |_| {});
        site.pass(HOUR);
        assert_eq!(site.size(job), 4);
        site.lab.save(job);
        site.pass(100);
        assert!(site.runs(waiting) && site.runs(job));
    }
}

#[test]
fn a_plan_that_comes_too_late_after_the_checkpoint_is_refused() {
    let (mut site, job) = beside_idle_gpus("fifo", borrower);
    miss_request(&mut site, job);
    site.lab.save(job);
    let bundles = site.lab.plan(&Default::default()).bundles;
    site.lab.now_ms += MINUTE;
    let result = site.lab.commit(Command::ApplyPlan { plan: 1, bundles });
    assert!(matches!(result, CommandResult::Bundles(all) if all[0].is_err()));
    assert!(site.is_undisturbed(job));
}

#[test]
fn two_borrowers_give_their_loans_back_each_at_its_own_checkpoint() {
    let mut site = Site::new("fifo", &[8]);
    let both = [(); 2].map(|()| {
        site.start(1, |spec| {
            borrower(spec);
            spec.checkpoint.grace_ms = Some(0);
        })
    });
    let waiting = site.submit(6, |_| {});
    for job in both {
        site.pass(HOUR);
        assert_eq!(site.size(job), 4);
        site.lab.save(job);
        site.pass(100);
    }
    assert!(site.runs(waiting));
}

#[test]
fn a_job_that_completes_while_it_is_asked_to_save_is_completed() {
    let (mut site, job) = beside_idle_gpus("learned", borrower);
    assert_eq!(site.round().stats.evictions, 1);
    site.lab.end(job, 0);
    assert_eq!(site.lab.state.finished_by_class, [2, 0, 0, 0]);
}

#[test]
fn a_program_that_answers_a_request_late_and_exits_is_not_completed() {
    let (mut site, job) = beside_idle_gpus("learned", |spec| {
        borrower(spec);
        spec.checkpoint.watch = None;
    });
    miss_request(&mut site, job);
    site.lab.save(job);
    site.lab.end(job, 0);
    assert!(site.lab.state.jobs[&job].is_pending());
}

#[test]
fn a_failure_after_a_loan_is_not_charged_and_the_job_gets_its_old_size() {
    let (mut site, job) = beside_idle_gpus("learned", |spec| {
        borrower(spec);
        spec.restart.max_restarts = 0;
    });
    site.pass(MINUTE);
    assert_eq!(site.size(job), 4);
    site.lab.end(job, 1);
    for _ in 0..2 {
        site.pass(HOUR);
        assert_eq!(site.size(job), 1);
    }
    site.lab.end(job, 1);
    assert_eq!(
        site.lab.state.finished_by_class[1], 1,
        "the next failure is its own"
    );
}

#[test]
fn a_job_gets_only_the_sizes_that_it_lists() {
    for policy in ["learned", "fifo"] {
        let (mut site, job) = beside_idle_gpus(policy, |spec| {
            borrower(spec);
            spec.groups[0].sizes = vec![1, 2, 4];
        });
        site.pass(MINUTE);
        assert_eq!(site.size(job), 4);
        site.start(1, |_| {});
        site.pass(HOUR);
        assert_eq!(site.size(job), 2);
        let three = Command::ScaleJob {
            job,
            group: 0,
            min_workers: 3,
            max_workers: 3,
            user: String::new(),
        };
        assert!(
            matches!(site.lab.commit(three), CommandResult::Rejected(why) if why.to_string().contains("does not list 3 workers"))
        );
    }
}

#[test]
fn a_job_whose_only_task_fails_while_it_is_asked_to_save_restarts_without_charge() {
    let (mut site, job) = beside_idle_gpus("learned", borrower);
    assert_eq!(site.round().stats.evictions, 1);
    site.lab.end(job, 1);
    let record = &site.lab.state.jobs[&job];
    assert!(record.is_pending() && record.restarts == 0);
}

#[test]
fn a_checkpoint_that_was_under_way_does_not_answer_a_request() {
    let (mut site, job) = beside_idle_gpus("fifo", borrower);
    site.round();
    let mut record = site.lab.state.jobs[&job].checkpoints[0].clone();
    record.step += 1;
    site.lab.commit(Command::RecordCheckpoint {
        job,
        record,
        trains_on: true,
    });
    assert!(site.is_undisturbed(job) && site.lab.state.jobs[&job].is_asked_to_save());
    site.lab.save(job);
    assert!(site.lab.state.jobs[&job].was_stopped_at_checkpoint());
}

#[test]
fn standbys_are_opt_in_on_real_gpus_and_end_with_one_failure_that_is_not_charged() {
    let mut site = Site::new("fifo", &[4]);
    let [plain, job] = [None, Some(true)].map(|standby| {
        site.start(2, |spec| {
            (spec.restart.standby, spec.restart.max_restarts) = (standby, 0)
        })
    });
    let mut node = berth_state::Node::clone(site.lab.state.nodes.values().next().unwrap());
    for simulated_gpus in [false, true] {
        let mut spec = berth_types::NodeSpec::clone(&node.spec);
        spec.simulated_gpus = simulated_gpus;
        node.spec = spec.into();
        assert_eq!(
            site.lab.state.jobs[&plain].may_start_warm(&node),
            simulated_gpus
        );
        assert!(site.lab.state.jobs[&job].may_start_warm(&node));
    }
    let failed = |_| {
        TaskInventory::Ended(TaskExit {
            code: 1,
            at_ms: 0,
            reason: TaskExit::WARM_START.to_owned(),
            node_fault: false,
            usage: None,
        })
    };
    site.lab.tell(job, failed);
    site.pass(MINUTE);
    assert!(site.runs(job) && !site.lab.state.jobs[&job].may_start_warm(&node));
    site.lab.tell(job, failed);
    assert_eq!(site.lab.state.finished_by_class[1], 1);
}
