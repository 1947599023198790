//! Reservations, and the users of one queue.

use std::sync::Arc;

use berth_planner::policy::Backfill;
use berth_state::Command;
use berth_state::apply::CommandResult;
use berth_types::{Booking, JobId, JobSpec, QueueChange, Window};

use crate::lab::{self, Lab};

const HOUR_MS: u64 = 3_600_000;

fn lab_with(change: QueueChange) -> Lab {
    let mut lab = Lab::new();
    lab.add_node(lab::node("n1", 4, "a100"));
    let name = "default".to_owned();
    assert_eq!(
        lab.commit(Command::SetQueue { name, change }),
        CommandResult::Done
    );
    lab
}

fn submit(lab: &mut Lab, user: &str, change: impl FnOnce(&mut JobSpec)) -> JobId {
    let mut spec = JobSpec {
        user: user.to_owned(),
        ..lab::job(1, 1_000)
    };
    change(&mut spec);
    lab.submit(spec).expect("a sound job")
}

/// What starts, and when the next round is due.
fn round(lab: &mut Lab) -> (Vec<JobId>, Option<u64>) {
    let plan = lab.plan(&lab::in_order(&lab.state, Backfill::BehindReservation));
    lab.carry_out(&plan);
    let started = Vec::from_iter(
        plan.bundles
            .iter()
            .flat_map(|bundle| &bundle.starts)
            .map(|start| start.job),
    );
    started.iter().for_each(|job| lab.run(*job));
    (started, plan.wake_ms)
}

#[test]
fn only_what_ends_in_time_starts_before_a_reservation_and_only_its_own_jobs_in_it() {
    let mut lab = lab_with(QueueChange {
        weight: Some(1),
        ..QueueChange::default()
    });
    let (from_ms, until_ms) = (lab.now_ms + HOUR_MS, lab.now_ms + 2 * HOUR_MS);
    let window = Window {
        name: "course".into(),
        from_ms,
        until_ms,
        users: vec!["ada".into()],
        ..Window::default()
    };
    assert_eq!(
        lab.commit(Command::SetWindow(Arc::new(window))),
        CommandResult::Done
    );
    let endless = submit(&mut lab, "bob", |_| {});
    let long = submit(&mut lab, "bob", |spec| spec.time_limit_ms = HOUR_MS + 1);
    let short = submit(&mut lab, "bob", |spec| spec.time_limit_ms = HOUR_MS / 2);
    let booking = Booking {
        reservation: "course".into(),
        ..Booking::default()
    };
    let own = submit(&mut lab, "ada", |spec| {
        spec.booking = Some(Arc::new(booking))
    });
    assert_eq!(round(&mut lab), (vec![short], Some(from_ms)));
    lab.now_ms = from_ms;
    assert_eq!(round(&mut lab), (vec![own], Some(until_ms)));
    lab.now_ms = until_ms;
    assert_eq!(round(&mut lab).0, [endless, long]);
}

#[test]
fn a_user_at_a_limit_holds_up_no_other() {
    let by_jobs = QueueChange {
        user_limit_jobs: Some(2),
        ..QueueChange::default()
    };
    let by_gpus = QueueChange {
        user_limit_milligpu: Some(2_000),
        ..QueueChange::default()
    };
    for change in [by_jobs, by_gpus] {
        let mut lab = lab_with(change);
        let jobs = ["ada", "ada", "ada", "bob"].map(|user| submit(&mut lab, user, |_| {}));
        assert_eq!(round(&mut lab).0, [jobs[0], jobs[3], jobs[1]]);
        assert_eq!(round(&mut lab).0, []);
        lab.end(jobs[0], 0);
        assert_eq!(round(&mut lab).0, [jobs[2]]);
    }
}

#[test]
fn under_fair_share_who_has_had_less_goes_first() {
    let mut lab = lab_with(QueueChange {
        fair_share: Some(true),
        ..QueueChange::default()
    });
    let whole = |spec: &mut JobSpec| spec.groups[0].resources.milligpu = 4_000;
    let [first, second] = [(); 2].map(|()| submit(&mut lab, "ada", whole));
    assert_eq!(round(&mut lab).0, [first]);
    lab.now_ms += HOUR_MS;
    let other = submit(&mut lab, "bob", whole);
    lab.end(first, 0);
    assert_eq!(round(&mut lab).0, [other]);
    lab.end(other, 0);
    assert_eq!(round(&mut lab).0, [second]);
}

#[test]
fn a_repeating_reservation_keeps_its_nodes_for_its_next_time() {
    let mut lab = lab_with(QueueChange::default());
    let (from_ms, repeat_ms) = (lab.now_ms, 24 * HOUR_MS);
    let window = Window {
        name: "lab".into(),
        from_ms,
        until_ms: from_ms + HOUR_MS,
        repeat_ms,
        ..Window::default()
    };
    lab.commit(Command::SetWindow(Arc::new(window)));
    let [_, short] =
        [23, 22].map(|hours| submit(&mut lab, "bob", |spec| spec.time_limit_ms = hours * HOUR_MS));
    lab.now_ms += 3 * repeat_ms + 2 * HOUR_MS;
    lab.commit(Command::RenewWindows);
    assert_eq!(
        round(&mut lab),
        (vec![short], Some(from_ms + 4 * repeat_ms))
    );
}
