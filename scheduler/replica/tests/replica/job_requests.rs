//! A job's request stays as it was submitted, and follows its queues and its reservation.

use std::sync::Arc;

use berth_api::{Request, Response};
use berth_state::{codec, script_payload};
use berth_types::{
    Amendment, Booking, JobChange, JobId, JobSpec, JobUpdate, Layout, QueueChange, Revision,
    SecretValue, Window,
};
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng, SeedableRng};

use crate::cluster::{Cluster, node};
use crate::job_kinds::{HOUR_MS, KINDS, spec};

fn names(list: &str) -> Vec<String> {
    list.split_terminator(',').map(str::to_owned).collect()
}

fn in_queues(kind: &str, list: &str) -> JobSpec {
    let mut other_queues = names(list);
    let queue = other_queues.remove(0);
    let booking = (!other_queues.is_empty()).then(|| {
        Arc::new(Booking {
            other_queues,
            ..Booking::default()
        })
    });
    JobSpec {
        queue,
        booking,
        ..spec(kind)
    }
}

fn whole_node(list: &str) -> JobSpec {
    let mut spec = in_queues("job", list);
    spec.groups[0].resources.milligpu = 2_000;
    spec
}

impl Cluster {
    /// `lab` has n2, and `shared` has n1.
    fn with_partitions() -> Self {
        let mut cluster = Self::for_all_kinds();
        cluster.set_nodes("lab", "n2");
        cluster.set_nodes("shared", "n1");
        cluster
    }

    fn set_queue(&mut self, name: &str, change: QueueChange) {
        self.must(Request::SetQueue {
            name: name.into(),
            change,
        });
        assert_eq!(self.state().check(), Ok(()));
    }

    fn set_nodes(&mut self, queue: &str, nodes: &str) {
        self.set_queue(
            queue,
            QueueChange {
                nodes: Some(names(nodes)),
                ..QueueChange::default()
            },
        );
    }

    fn start(&mut self, spec: JobSpec) -> JobId {
        let job = self.submit(self.leader(), spec);
        self.obey(2);
        job
    }

    fn end(&mut self, job: JobId) {
        self.must(Request::Cancel {
            job,
            user: "ada".into(),
        });
        self.obey(3);
    }

    fn try_change(&mut self, job: JobId, change: JobChange) -> bool {
        matches!(
            self.ask(
                self.leader(),
                Request::ChangeJob {
                    job,
                    change,
                    user: "ada".into()
                }
            ),
            Response::Done(_)
        )
    }

    /// As `queue/node`, for the job or its elements or replicas; empty while all wait.
    fn places(&mut self, job: JobId) -> String {
        self.obey(3);
        let state = self.state();
        let mut places = Vec::from_iter(state.with_children(&state.jobs[&job]).iter().filter_map(
            |id| {
                let job = &state.jobs[id];
                Some(format!(
                    "{}/{}",
                    job.spec.queue,
                    state.nodes[&job.attempt.as_ref()?.tasks[0].placement.node].name()
                ))
            },
        ));
        places.dedup();
        places.join(" ")
    }
}

#[test]
fn every_kind_starts_on_a_node_that_joins_its_partition() {
    for kind in KINDS {
        let mut cluster = Cluster::with_partitions();
        cluster.start(whole_node("lab"));
        let job = cluster.start(in_queues(kind, "lab"));
        assert_eq!(cluster.places(job), "", "{kind}");
        cluster.set_nodes("lab", "n1,n2");
        assert_eq!(cluster.places(job), "lab/n1", "{kind}");
    }
}

#[test]
fn no_kind_starts_on_a_node_that_has_left_its_partition() {
    for kind in KINDS {
        let mut cluster = Cluster::with_partitions();
        cluster.start(whole_node("lab"));
        let first = cluster.start(whole_node("shared"));
        let job = cluster.start(in_queues(kind, "shared"));
        cluster.set_nodes("shared", "n2");
        assert_eq!(cluster.places(first), "shared/n1", "it runs on");
        assert!(cluster.try_change(first, JobChange::Requeue { hold: false }));
        assert_eq!(
            [cluster.places(first), cluster.places(job)],
            ["", ""],
            "{kind}"
        );
    }
}

#[test]
fn every_kind_starts_in_the_queue_that_has_room() {
    for kind in KINDS.into_iter().filter(|kind| *kind != "pods") {
        let mut cluster = Cluster::with_partitions();
        let first = cluster.start(whole_node("lab,shared"));
        let job = cluster.start(in_queues(kind, "lab,shared"));
        assert_eq!(
            [cluster.places(first), cluster.places(job)],
            ["lab/n2", "shared/n1"],
            "{kind}"
        );
    }
}

#[test]
fn a_job_takes_its_turn_in_its_second_queue_and_gets_that_queue_s_defaults() {
    let mut cluster = Cluster::with_partitions();
    cluster.set_queue(
        "shared",
        QueueChange {
            default_time_ms: Some(HOUR_MS),
            ..QueueChange::default()
        },
    );
    let [_, running, earlier, job, later] = ["lab", "shared", "shared", "lab,shared", "shared"]
        .map(|queues| cluster.start(whole_node(queues)));
    cluster.end(running);
    assert_eq!(
        [cluster.places(earlier), cluster.places(job)],
        ["shared/n1", ""]
    );
    cluster.end(earlier);
    assert_eq!(
        [cluster.places(job), cluster.places(later)],
        ["shared/n1", ""]
    );
    let spec = cluster.job(job).spec;
    assert_eq!(
        (spec.time_limit_ms, spec.as_submitted()),
        (HOUR_MS, whole_node("lab,shared"))
    );
}

#[test]
fn one_unknown_queue_refuses_the_whole_list() {
    let mut cluster = Cluster::with_partitions();
    let [_, job] = ["lab", "lab"].map(|queue| cluster.start(whole_node(queue)));
    let key = u128::from(cluster.now_ms) << 80 | 7 << 76 | 2 << 62 | 0xffff;
    for list in ["lab,nope", "nope,lab"] {
        let answer = cluster.ask(
            cluster.leader(),
            Request::Submit {
                key,
                spec: whole_node(list).into(),
            },
        );
        assert!(
            format!("{answer:?}").contains("no queue `nope`"),
            "{answer:?}"
        );
    }
    for (other, is_accepted) in [("nope", false), ("shared", true)] {
        let revision = Revision {
            queue: Some("lab".into()),
            other_queues: names(other),
            ..Revision::default()
        };
        assert_eq!(
            cluster.try_change(job, JobChange::Revise(revision.into())),
            is_accepted
        );
    }
}

#[test]
fn a_longer_time_limit_moves_a_job_to_the_queue_that_allows_it() {
    for kind in KINDS
        .into_iter()
        .filter(|kind| !["service", "pods"].contains(kind))
    {
        let mut cluster = Cluster::with_partitions();
        let [short, long] = [("lab", 1), ("shared", 3)].map(|(queue, hours)| {
            cluster.set_queue(
                queue,
                QueueChange {
                    time_limit_ms: Some(hours * HOUR_MS),
                    ..QueueChange::default()
                },
            );
            cluster.start(whole_node(queue))
        });
        let job = cluster.start(in_queues(kind, "lab,shared"));
        let accepted = [4, 2].map(|hours| {
            cluster.try_change(
                job,
                JobChange::TimeLimit {
                    limit_ms: hours * HOUR_MS,
                    by_admin: false,
                },
            )
        });
        assert_eq!(accepted, [false, true], "{kind}");
        cluster.end(short);
        assert_eq!(cluster.places(job), "", "{kind}");
        cluster.end(long);
        assert_eq!(cluster.places(job), "shared/n1", "{kind}");
        assert_eq!(cluster.job(job).spec.time_limit_ms, 2 * HOUR_MS, "{kind}");
    }
}

#[test]
fn a_job_waits_in_the_queue_that_still_has_its_node() {
    let mut cluster = Cluster::with_partitions();
    cluster.set_nodes("shared", "n2");
    cluster.start(whole_node("lab"));
    let mut pinned = whole_node("lab,shared");
    pinned.groups[0].nodes = names("n2");
    let job = cluster.start(pinned);
    for (queue, reason) in [("lab", "Resources"), ("shared", "BadConstraints")] {
        cluster.set_nodes(queue, "n1");
        cluster.obey(3);
        let Response::Why(why) = cluster.ask(cluster.leader(), Request::Why { job }) else {
            panic!("no reason")
        };
        let view = cluster.job(job);
        assert_eq!(
            [&view.spec.queue, &view.reason, &why.reason],
            ["shared", reason, reason]
        );
    }
}

#[test]
fn equal_jobs_share_a_spec_also_after_a_snapshot_and_change_separately() {
    let mut cluster = Cluster::with_partitions();
    let [_, first, other, second] =
        ["lab", "lab", "shared", "lab"].map(|queue| cluster.start(whole_node(queue)));
    cluster.end(other);
    let restored = codec::decode_state(&codec::encode_state(cluster.state())).unwrap();
    for state in [cluster.state(), &restored] {
        assert!(Arc::ptr_eq(
            &state.jobs[&first].spec,
            &state.jobs[&second].spec
        ));
    }
    assert!(cluster.try_change(
        first,
        JobChange::TimeLimit {
            limit_ms: HOUR_MS,
            by_admin: false
        }
    ));
    assert_eq!(
        [first, second].map(|job| cluster.job(job).spec.time_limit_ms),
        [HOUR_MS, 0]
    );
}

#[test]
fn a_second_queue_keeps_its_limits() {
    let closed = QueueChange {
        users: Some(names("bob")),
        ..QueueChange::default()
    };
    let small = QueueChange {
        limit_milligpu: Some(1_000),
        ..QueueChange::default()
    };
    for change in [closed, small] {
        let mut cluster = Cluster::with_partitions();
        cluster.set_queue("shared", change);
        let [_, job] = ["lab", "lab,shared"].map(|queues| cluster.start(whole_node(queues)));
        assert_eq!(
            (cluster.places(job), &*cluster.job(job).spec.queue),
            (String::new(), "lab")
        );
    }
}

#[test]
fn a_new_default_time_is_for_jobs_that_have_not_started_and_name_none() {
    let mut cluster = Cluster::with_partitions();
    let jobs = [0, 0, 5].map(|hours| {
        cluster.start(JobSpec {
            time_limit_ms: hours * HOUR_MS,
            ..whole_node("lab")
        })
    });
    cluster.set_queue(
        "lab",
        QueueChange {
            default_time_ms: Some(HOUR_MS),
            ..QueueChange::default()
        },
    );
    assert_eq!(
        jobs.map(|job| cluster.job(job).spec.time_limit_ms / HOUR_MS),
        [0, 1, 5]
    );
}

#[test]
fn a_job_whose_own_node_has_left_says_so_until_it_returns() {
    let mut cluster = Cluster::with_partitions();
    let first = cluster.start(whole_node("lab"));
    let mut pinned = whole_node("lab");
    pinned.groups[0].nodes = names("n2");
    let job = cluster.start(pinned);
    cluster.set_nodes("lab", "n1");
    cluster.end(first);
    assert_eq!(
        (cluster.places(job), &*cluster.job(job).reason),
        (String::new(), "BadConstraints")
    );
    cluster.set_nodes("lab", "n1,n2");
    assert_eq!(cluster.places(job), "lab/n2");
}

#[test]
fn an_exclusive_script_is_sized_for_the_node_that_replaces_its_own() {
    let mut cluster = Cluster::with_partitions();
    cluster.start(whole_node("lab"));
    let mut script = in_queues("script", "lab");
    script.groups[0].layout = Some(Arc::new(Layout {
        whole_nodes: true,
        ..Layout::default()
    }));
    let job = cluster.start(script);
    cluster.set_nodes("lab", "n3");
    let mut larger = node("n3");
    larger.gpus.extend(node("more").gpus);
    larger.admission.abilities.scripts = true;
    cluster.connect_as(3, larger, 7, Vec::new());
    assert_eq!(cluster.places(job), "lab/n3");
    assert_eq!(cluster.job(job).spec.groups[0].resources.milligpu, 4_000);
}

#[test]
fn gpus_that_do_not_divide_evenly_leave_the_rest_to_others() {
    // Older clients do not ask for it.
    for (exact_gpus, held, other_place) in [(true, 3, "default/n2"), (false, 4, "")] {
        let mut cluster = Cluster::for_all_kinds();
        let mut script = spec("script");
        Arc::make_mut(script.batch.as_mut().unwrap()).exact_gpus = exact_gpus;
        script.groups[0].layout = Some(Arc::new(Layout {
            gpus: 3,
            ..Layout::default()
        }));
        let job = cluster.start(script);
        let other = cluster.start(spec("job"));
        assert_eq!(
            cluster.job(job).attempt.as_ref().unwrap().gpus().len(),
            held
        );
        assert_eq!(cluster.places(other), other_place);
        assert_eq!(cluster.state().check(), Ok(()));
    }
}

#[test]
fn a_job_records_the_end_of_its_hold_and_of_its_dependency() {
    let mut cluster = Cluster::for_all_kinds();
    let first = cluster.start(spec("job"));
    let mut script = spec("script");
    script.starts.held = true;
    script.starts.after = vec![berth_types::Dependency {
        job: first,
        when: berth_types::When::Any,
    }];
    let job = cluster.start(script);
    assert_eq!(cluster.job(job).unblocked_ms, 0);
    assert!(cluster.try_change(job, JobChange::Release));
    let released_ms = cluster.job(job).unblocked_ms;
    assert!(released_ms > cluster.job(job).submitted_ms);
    cluster.obey(2);
    cluster.end(first);
    assert!(cluster.job(job).unblocked_ms > released_ms);
}

#[test]
fn a_job_follows_its_reservation_to_other_nodes() {
    let mut cluster = Cluster::for_all_kinds();
    let from_ms = cluster.now_ms + 5_000;
    let on = |nodes| {
        let window = Window {
            name: "course".into(),
            from_ms,
            until_ms: from_ms + HOUR_MS,
            nodes: names(nodes),
            users: names("ada"),
            ..Window::default()
        };
        Request::SetWindow(window.into())
    };
    cluster.must(on("n1"));
    let booking = Some(Arc::new(Booking {
        reservation: "course".into(),
        ..Booking::default()
    }));
    let job = cluster.start(JobSpec {
        booking,
        ..spec("job")
    });
    cluster.must(on("n2"));
    cluster.obey(10);
    assert_eq!(cluster.places(job), "default/n2");
}

#[test]
fn a_job_of_an_earlier_release_follows_its_partition() {
    let mut cluster = Cluster::with_partitions();
    let [_, job] = ["lab", "lab"].map(|queue| cluster.start(whole_node(queue)));
    let mut state = cluster.state().clone();
    Arc::make_mut(&mut Arc::make_mut(&mut state.jobs[&job]).spec).requested = None;
    let change = QueueChange {
        nodes: Some(names("n1")),
        ..QueueChange::default()
    };
    let commands = vec![berth_state::Command::SetQueue {
        name: "lab".into(),
        change,
    }];
    berth_state::apply::apply(
        &mut state,
        0,
        &berth_state::LogEntry {
            tag: Default::default(),
            stamp_ms: 0,
            commands,
        },
    );
    let spec = &state.jobs[&job].spec;
    assert_eq!(
        (&spec.groups[0].nodes, spec.as_submitted()),
        (&names("n1"), whole_node("lab"))
    );
}

#[test]
fn an_update_takes_effect_whole_or_not_at_all() {
    let mut cluster = Cluster::with_partitions();
    cluster.set_queue(
        "shared",
        QueueChange {
            time_limit_ms: Some(HOUR_MS),
            max_priority: Some(5),
            ..QueueChange::default()
        },
    );
    cluster.start(whole_node("lab"));
    let job = cluster.start(JobSpec {
        time_limit_ms: 9 * HOUR_MS,
        ..whole_node("lab")
    });
    let update = |priority, hours: u64, array_limit| {
        let amendment = Amendment {
            priority: Some(priority),
            ..Amendment::default()
        };
        let revision = Revision {
            queue: Some("shared".into()),
            ..Revision::default()
        };
        JobChange::Update(Box::new(JobUpdate {
            time_limit_ms: Some(hours * HOUR_MS),
            array_limit,
            ..JobUpdate::of(amendment, revision)
        }))
    };
    let before = cluster.state().jobs.clone();
    for refused in [
        update(6, 1, None),
        update(5, 2, None),
        update(5, 1, Some(1)),
    ] {
        assert!(!cluster.try_change(job, refused) && cluster.state().jobs == before);
    }
    assert!(cluster.try_change(job, update(5, 1, None)));
    assert_eq!(cluster.places(job), "shared/n1");
    assert_eq!(
        cluster.job(job).spec.as_submitted(),
        JobSpec {
            priority: 5,
            time_limit_ms: HOUR_MS,
            ..whole_node("shared")
        }
    );
}

#[test]
fn jobs_start_only_in_their_partitions_while_those_keep_changing() {
    for seed in 0..8 {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let mut pick = |all: &[&'static str]| all[rng.next_u32() as usize % all.len()];
        let mut cluster = Cluster::with_partitions();
        for _ in 0..60 {
            let before = cluster.state().jobs.clone();
            match (
                pick(&["submit", "submit", "nodes", "cancel", "requeue"]),
                cluster.state().active.get_min().copied(),
            ) {
                ("nodes", _) => {
                    cluster.set_nodes(pick(&["lab", "shared"]), pick(&["n1", "n2", "n1,n2"]))
                }
                ("cancel", Some(job)) => cluster.end(job),
                ("requeue", Some(job)) => {
                    _ = cluster.try_change(job, JobChange::Requeue { hold: false })
                }
                _ => {
                    _ = cluster.start(in_queues(
                        pick(&KINDS[..5]),
                        pick(&["lab", "shared", "lab,shared", "shared,lab"]),
                    ))
                }
            }
            cluster.obey(4);
            let state = cluster.state();
            assert_eq!(state.check(), Ok(()), "seed {seed}");
            assert!(
                codec::decode_state(&codec::encode_state(state)).unwrap() == *state,
                "seed {seed}"
            );
            let nodes = |queue: &str| {
                state
                    .terms_in(queue)
                    .unwrap()
                    .1
                    .nodes
                    .iter()
                    .map(|name| state.node_named(name).unwrap())
            };
            for job in state.active_jobs().filter(|job| {
                before
                    .get(&job.id)
                    .is_none_or(|before| before.epoch < job.epoch)
            }) {
                assert!(
                    nodes(&job.spec.queue).any(|node| node.jobs.contains_key(&job.id)),
                    "seed {seed}: {job:?}"
                );
            }
            for job in state.jobs.values().filter(|job| job.is_pending()) {
                assert!(
                    job.spec
                        .queues()
                        .flat_map(nodes)
                        .all(|node| node.jobs.len() == 2),
                    "seed {seed}: waits beside a free GPU: {job:?}"
                );
            }
        }
    }
}

#[test]
fn equal_environments_are_stored_once_and_go_with_their_last_job() {
    let mut cluster = Cluster::new(1);
    let parcel = |number: u8| {
        script_payload::join(vec![
            SecretValue(vec![7; 40_000]),
            SecretValue(vec![number]),
        ])
    };
    let jobs = Vec::from_iter((0..50).map(|number| {
        let mut script = spec("script");
        Arc::make_mut(script.batch.as_mut().unwrap()).parcel = parcel(number);
        cluster.submit(cluster.leader(), script)
    }));
    let bytes = codec::encode_state(cluster.state());
    assert!(bytes.len() < 80_000, "{}", bytes.len());
    let state = codec::decode_state(&bytes).unwrap();
    assert!(state.pieces.abridged(&parcel(99)).0.len() < 100);
    for (number, job) in (0..).zip(jobs) {
        assert_eq!(state.parcel_of(&state.jobs[&job]), Some(parcel(number)));
        cluster.must(Request::Cancel {
            job,
            user: "ada".into(),
        });
        assert_eq!(cluster.state().check(), Ok(()));
    }
    assert_eq!(cluster.state().pieces, script_payload::Pieces::default());
}

#[test]
fn an_element_keeps_to_the_limits_of_its_own_queue() {
    let mut cluster = Cluster::with_partitions();
    cluster.set_queue(
        "shared",
        QueueChange {
            time_limit_ms: Some(HOUR_MS),
            ..QueueChange::default()
        },
    );
    cluster.ponders = true;
    let array = cluster.start(in_queues("script array", "lab"));
    let [first, second] = [1, 2].map(|offset| JobId(array.0 + offset));
    let longer = || JobChange::TimeLimit {
        limit_ms: 2 * HOUR_MS,
        by_admin: false,
    };
    let moved = || {
        JobChange::Revise(Box::new(Revision {
            queue: Some("shared".into()),
            ..Revision::default()
        }))
    };
    assert!(cluster.try_change(first, moved()) && !cluster.try_change(array, longer()));
    assert!(cluster.try_change(second, longer()) && !cluster.try_change(array, moved()));
}

#[test]
fn a_job_is_not_scaled_beyond_what_its_partition_has_left() {
    let mut cluster = Cluster::with_partitions();
    let job = cluster.start(whole_node("lab"));
    cluster.set_nodes("lab", "n1");
    let scale = Request::Scale {
        job,
        group: None,
        min_workers: 2,
        max_workers: 2,
        user: "ada".into(),
    };
    assert!(
        matches!(cluster.ask(cluster.leader(), scale), Response::Error(error) if error.reason == "JOB_NEVER_FITS")
    );
}

#[test]
fn an_array_is_listed_in_each_queue_that_its_elements_may_run_in() {
    let mut cluster = Cluster::with_partitions();
    let single = cluster.start(whole_node("lab,shared"));
    let array = cluster.start(in_queues("array", "lab,shared"));
    assert!(cluster.places(array).starts_with("shared/n1"));
    for (queue, expected) in [
        ("shared", vec![array]),
        ("lab", vec![array, single]),
        ("default", vec![]),
    ] {
        let filter = berth_types::JobFilter {
            queue: Some(queue.into()),
            ..Default::default()
        };
        assert_eq!(cluster.pages(filter).0, expected, "{queue}");
    }
}
