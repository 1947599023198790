//! Limits and reservations hold up only the jobs that they apply to.

use berth_types::{Drain, NodeId, Window};

use super::*;

const PREEMPTING: [&str; 2] = ["learned", "fifo:preempt=yes,patience=0"];

fn of(user: &str, priority: i32, time_limit_ms: u64) -> impl FnOnce(&mut JobSpec) {
    move |spec| {
        (spec.user, spec.priority, spec.time_limit_ms) = (user.into(), priority, time_limit_ms)
    }
}

fn reserve(site: &mut Site, node: &str, in_ms: u64) {
    let from_ms = site.lab.now_ms + in_ms;
    let window = Window {
        name: "course".into(),
        from_ms,
        until_ms: from_ms + 10 * HOUR,
        nodes: vec![node.into()],
        users: vec!["eve".into()],
        accounts: Vec::new(),
        maintenance: false,
        repeat_ms: 0,
    };
    assert_eq!(
        site.lab.commit(Command::SetWindow(window.into())),
        CommandResult::Done
    );
}

#[test]
fn a_priority_preempts_behind_a_job_at_its_users_limit() {
    for policy in PREEMPTING {
        let mut site = Site::new(policy, &[2, 2]);
        site.set_queue("default", |queue| queue.user_limit_milligpu = Some(2_000));
        site.start(2, of("ada", 10, 0));
        site.start(2, of("eve", 0, 0));
        site.submit(2, of("ada", 10, 0));
        site.start(2, of("bob", 5, 0));
    }
}

#[test]
fn a_priority_preempts_behind_a_job_that_is_too_long_for_a_reservation() {
    for policy in PREEMPTING {
        let mut site = Site::new(policy, &[2]);
        site.start(2, of("ada", 0, HOUR));
        reserve(&mut site, "n0", 2 * HOUR);
        site.submit(2, of("bob", 10, 24 * HOUR));
        site.start(2, of("bob", 5, 10 * MINUTE));
    }
}

#[test]
fn a_priority_preempts_although_a_reserved_node_is_idle() {
    for policy in PREEMPTING {
        let mut site = Site::new(policy, &[2, 2]);
        reserve(&mut site, "n1", 0);
        site.start(2, of("ada", 0, 0));
        site.start(2, of("bob", 10, 0));
    }
}

#[test]
fn jobs_that_wait_for_one_node_hold_only_its_gpus_of_their_queues_limit() {
    for policy in PREEMPTING {
        let mut site = Site::new(policy, &[4, 2]);
        site.set_queue("default", |queue| queue.limit_milligpu = Some(12_000));
        for user in ["ada", "bob", "eve", "kim"] {
            site.submit(1, |spec| {
                of(user, 10, 0)(spec);
                spec.groups[0].resources.milligpu = 4_000;
            });
        }
        site.pass(MINUTE);
        site.start(2, of("ada", 0, 0));
    }
}

#[test]
fn a_reboot_moves_no_job_that_would_end_by_it() {
    for requeue in [true, false] {
        let mut site = Site::new("learned", &[2]);
        let job = site.start(2, |spec| spec.restart.requeue = Some(requeue));
        site.lab.add_node(lab::node("spare", 2, "a100"));
        let drain = Some(Drain {
            reason: berth_state::reboot::REASON.into(),
            evict: true,
        });
        site.lab.commit(Command::SetDrain {
            node: NodeId(1),
            drain,
        });
        site.round();
        assert_eq!(site.runs(job), !requeue);
    }
}
