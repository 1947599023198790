//! Running jobs that `learned` moves to better GPUs, and those that it leaves alone.

use berth_planner::policy::{Action, Proposal, ProposedBundle};
use berth_types::{AttemptEnd, GpuShare, NodeId, Rank, TaskPlacement};

use super::order::{Site, of};
use super::placement::{THERMAL, lasting, on, read, run, site, start};
use super::*;

fn place_of(site: &Site, job: JobId) -> (u32, u16) {
    let attempt = site.cluster.state.jobs[&job].attempt.as_ref();
    let first = &attempt.expect("it runs").tasks[0].placement;
    (first.node.0 - 1, first.gpus[0].gpu)
}

fn movable() -> JobSpec {
    let mut spec = lasting(48, "train");
    spec.restart.change_gpu_type = true;
    spec
}

/// A long job that has started on the T4, and the H100 free again. Its family has run on that, if `is_proven`.
fn on_the_slow_gpu(spec: JobSpec, fast_gib: u64, is_proven: bool) -> (Site, JobId) {
    let mut site = site(&[("t4", 16, 1), ("h100", fast_gib, 1)]);
    if is_proven {
        run(&mut site, on("h100", spec.clone()), 60);
    }
    let (holder, _) = start(&mut site, on("h100", lasting(1_000, "holder")));
    let (job, placed) = start(&mut site, spec);
    assert_eq!(placed.expect("it starts").0, 0);
    site.cluster.end(holder);
    (site, job)
}

#[test]
fn a_job_moves_to_a_faster_model_once_it_has_saved_also_under_the_next_leader() {
    let (mut site, job) = on_the_slow_gpu(movable(), 80, true);
    site.after(60);
    assert_eq!(place_of(&site, job), (0, 0), "it would lose its work");
    site.change_leader();
    site.cluster.save(job);
    site.after(5);
    assert_eq!(place_of(&site, job), (1, 0));
    let record = &site.cluster.state.jobs[&job];
    assert!(
        matches!(&record.past[0].end, AttemptEnd::Evicted { reason, .. } if reason.contains("moving to h100 GPUs")),
        "{:?}",
        record.past
    );
    site.cluster.save(job);
    site.after(600);
    assert_eq!(site.cluster.state.jobs[&job].past.len(), 1);
}

#[test]
fn a_job_stays_if_a_move_could_harm_it_or_is_not_wanted() {
    let pinned = JobSpec {
        preemptible: Some(false),
        ..movable()
    };
    let mut elsewhere = movable();
    elsewhere.checkpoint.dir = "/scratch/run".to_owned();
    for (why, spec, fast_gib, is_proven) in [
        (
            "its checkpoints may be on a local disk",
            elsewhere,
            80,
            true,
        ),
        (
            "its program may not run on that model",
            movable(),
            80,
            false,
        ),
        ("its memory need is not known", movable(), 8, true),
        ("it is not preemptible", pinned, 80, true),
        ("it has not opted in", lasting(48, "train"), 80, true),
    ] {
        let (mut site, job) = on_the_slow_gpu(spec, fast_gib, is_proven);
        site.cluster.save(job);
        site.after(60);
        assert!(site.cluster.state.jobs[&job].past.is_empty(), "{why}");
    }
}

#[test]
fn a_pending_job_gets_the_fast_gpu_before_a_running_one() {
    let (mut site, job) = on_the_slow_gpu(movable(), 80, true);
    site.cluster.save(job);
    let pending = site.submit(lasting(100, "other"));
    site.after(60);
    assert_eq!([job, pending].map(|job| place_of(&site, job).0), [0, 1]);
}

#[test]
fn a_job_leaves_a_gpu_that_has_begun_to_throttle_and_keeps_its_others() {
    let mut site = site(&[("h100", 80, 3)]);
    let mut spec = lasting(48, "train");
    spec.groups[0].resources.milligpu = 2_000;
    let (job, _) = start(&mut site, spec);
    let gpus = |site: &Site| {
        let attempt = site.cluster.state.jobs[&job].attempt.as_ref();
        Vec::from_iter(attempt.expect("it runs").gpus().iter().map(|(_, gpu)| *gpu))
    };
    site.cluster.save(job);
    site.after(60);
    assert_eq!(gpus(&site), [0, 1]);
    (0..5).for_each(|_| read(&mut site, 0, &[(97, 60, THERMAL), (97, 100, 0), (0, 10, 1)]));
    site.after(5);
    assert_eq!(gpus(&site), [1, 2]);
    assert_eq!(
        start(&mut site, lasting(1, "next")).1.expect("it starts").1,
        0
    );
}

#[test]
fn a_move_to_slots_that_are_taken_restarts_nothing() {
    let mut site = site(&[("h100", 80, 3)]);
    let [job, _] = ["a", "b"].map(|name| start(&mut site, of("ann", name)).0);
    site.cluster.save(job);
    for (gpu, evictions) in [(1, 0), (2, 1)] {
        let slots = vec![TaskPlacement {
            rank: Rank(0),
            group: 0,
            node: NodeId(1),
            gpus: vec![GpuShare {
                gpu,
                milligpu: 1_000,
            }],
            slice_milligpu: 0,
        }];
        let bundle = ProposedBundle {
            actions: vec![Action::Move { job, slots }],
            score: 0.0,
            reason: String::new(),
        };
        let proposal = Proposal {
            bundles: vec![bundle],
            ..Proposal::default()
        };
        let plan = berth_planner::plan(&site.cluster.view(), &proposal, &PlanLimits::default());
        assert_eq!((plan.stats.evictions, plan.stats.refused), (evictions, 0));
    }
}

#[test]
fn a_job_of_a_family_that_saves_does_not_wait_for_gpus_that_it_can_move_to() {
    for (saves, opts_in) in [(false, true), (true, false), (true, true)] {
        let mut site = site(&[("t4", 80, 1), ("h100", 80, 1)]);
        run(&mut site, lasting(48, "train"), 48 * 60);
        let (second, _) = start(&mut site, lasting(48, "train"));
        if saves {
            site.cluster.save(second);
        }
        site.after(48 * 60);
        site.cluster.end(second);
        site.change_leader();
        start(&mut site, lasting(1, "holder"));
        let mut spec = movable();
        spec.restart.change_gpu_type = opts_in;
        assert_eq!(start(&mut site, spec).1.is_some(), saves && opts_in);
    }
}

#[test]
fn a_job_that_fails_after_a_move_goes_back_to_the_model_that_it_worked_on() {
    for is_taken in [false, true] {
        let (mut site, job) = on_the_slow_gpu(movable(), 80, true);
        site.cluster.save(job);
        site.after(10);
        assert_eq!(place_of(&site, job).0, 1);
        let holder = is_taken.then(|| start(&mut site, on("t4", lasting(1, "holder"))).0);
        site.cluster.fail(job);
        site.after(2);
        if let Some(holder) = holder {
            let plan = site.cluster.ask(&mut *site.policy);
            assert!(
                plan.waiting[&job].text.contains("the job worked on t4"),
                "{:?}",
                plan.waiting
            );
            site.cluster.end(holder);
            site.after(0);
        }
        assert_eq!(place_of(&site, job).0, 0);
        site.cluster.save(job);
        site.after(600);
        assert_eq!(place_of(&site, job).0, 0);
    }
}
