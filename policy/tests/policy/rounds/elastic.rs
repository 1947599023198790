//! Policies that share out GPUs among jobs that may change their size.

use super::*;

/// Twice the workers, 1.7 times the speed; per worker and second one sample counts.
#[derive(Debug)]
struct Concave;

impl Speed for Concave {
    fn goodput(&self, configuration: &Configuration<'_>) -> Option<f64> {
        Some(f64::from(configuration.workers).powf(0.77))
    }

    fn steps_per_s(&self, configuration: &Configuration<'_>) -> Option<f64> {
        self.goodput(configuration)
    }
}

/// What is known of a job whose speed and work are known, with a restart that takes a minute.
pub(super) fn known(total: f64, done: f64) -> Arc<Insight> {
    let record = Record {
        done,
        total: Some(total),
        ..Record::default()
    };
    Arc::new(Insight {
        speed: Some(Arc::new(Concave)),
        restart_ms: 60_000,
        saves: true,
        resizes: true,
        record: Some(Arc::new(record)),
        ..Insight::default()
    })
}

fn elastic() -> JobSpec {
    let mut spec = job(1, 1_000);
    spec.groups[0].max_workers = 8;
    spec
}

/// GPUs by job that runs.
fn held(cluster: &Cluster) -> BTreeMap<u64, usize> {
    let active = cluster.state.active.iter().filter_map(|id| {
        let attempt = cluster.state.job(*id)?.attempt.as_ref()?;
        Some((id.0, attempt.tasks.len()))
    });
    active.collect()
}

#[test]
fn flow_gives_more_to_who_has_less_left() {
    let mut cluster = Cluster::new(&[8]);
    let (short, long) = (cluster.submit(elastic()), cluster.submit(elastic()));
    let (short, long) = (short.expect("it fits"), long.expect("it fits"));
    cluster.insights.insert(short, known(1_000.0, 0.0));
    cluster.insights.insert(long, known(100_000.0, 0.0));
    cluster.round(&mut *by_name("flow").expect("it is listed"));
    let held = held(&cluster);
    let of = |id: JobId| held.get(&id.0).copied().unwrap_or(0);
    assert!(of(short) > of(long), "{held:?}");
    assert_eq!(of(short) + of(long), 8, "nothing is left over");
}

#[test]
fn flow_moves_a_job_only_if_the_gain_outweighs_the_restart() {
    for (left, grows) in [(100_000.0, true), (100.0, false)] {
        let mut cluster = Cluster::new(&[8]);
        let first = cluster.submit(elastic()).expect("it fits");
        let other = cluster.submit(elastic()).expect("it fits");
        cluster
            .insights
            .insert(first, known(100_000.0, 100_000.0 - left));
        cluster
            .insights
            .insert(other, known(100_000.0, 100_000.0 - left));
        let mut flow = by_name("flow:interval=0").expect("it is listed");
        cluster.round(&mut *flow);
        let before = held(&cluster);
        assert_eq!(before.values().sum::<usize>(), 8, "{before:?}");
        assert_eq!(
            before.len(),
            2,
            "equal jobs with concave speeds share: {before:?}"
        );
        cluster.end(other);
        cluster.now_ms += 1_000;
        cluster.begin(first);
        cluster.round(&mut *flow);
        let after = held(&cluster);
        assert_eq!(
            after[&first.0] > before[&first.0],
            grows,
            "{before:?} {after:?}"
        );
    }
}

#[test]
fn flow_lets_nobody_starve_for_jobs_that_always_have_little_left() {
    let mut cluster = Cluster::new(&[1]);
    let mut flow = by_name("flow:interval=0").expect("it is listed");
    let short = cluster.submit(elastic()).expect("it fits");
    let long = cluster.submit(elastic()).expect("it fits");
    cluster.insights.insert(short, known(100_000.0, 99_990.0));
    cluster.insights.insert(long, known(100_000.0, 0.0));
    cluster.round(&mut *flow);
    cluster.begin(short);
    cluster.save(short);
    cluster.now_ms += 14_399_000;
    cluster.round(&mut *flow);
    assert_eq!(cluster.running(), [short.0]);
    cluster.now_ms += 1_000;
    cluster.round(&mut *flow);
    assert_eq!(cluster.running(), [long.0], "it has waited for four hours");
    cluster.begin(long);
    cluster.save(long);
    cluster.now_ms += 14_399_000;
    cluster.round(&mut *flow);
    assert_eq!(cluster.running(), [long.0], "and has its turn");
    cluster.now_ms += 1_000;
    cluster.round(&mut *flow);
    assert_eq!(cluster.running(), [short.0]);
}

#[test]
fn flow_gives_a_job_the_size_that_somebody_asks_for_later() {
    let mut cluster = Cluster::new(&[8]);
    let mut flow = by_name("flow:interval=0").expect("it is listed");
    let id = cluster.submit(job(1, 1_000)).expect("it fits");
    cluster.insights.insert(id, known(100_000.0, 0.0));
    cluster.round(&mut *flow);
    cluster.begin(id);
    assert_eq!(held(&cluster)[&id.0], 1);
    let done = cluster.commit(Command::ScaleJob {
        job: id,
        group: 0,
        min_workers: 1,
        max_workers: 8,
        user: "ann".to_owned(),
    });
    assert_eq!(done, CommandResult::Done);
    cluster.now_ms += 1_000;
    cluster.round(&mut *flow);
    assert_eq!(held(&cluster)[&id.0], 8);
}

#[test]
fn nobody_waits_for_gpus_that_others_want_elsewhere() {
    for policy in ["flow", "learned", "sia", "gavel"] {
        let mut cluster = Cluster::new(&[2]);
        let mut elsewhere = node(1, 2);
        elsewhere.labels.insert("zone".to_owned(), "b".to_owned());
        cluster.commit(Command::RegisterNode {
            spec: Arc::new(elsewhere),
            incarnation: 1,
        });
        let mut there = job(2, 1_000);
        let wanted = ("zone".to_owned(), "b".to_owned());
        there.groups[0].node_labels.extend([wanted]);
        let holds = cluster.submit(there.clone()).expect("it fits");
        cluster.round(&mut *by_name("fifo").expect("it is listed"));
        cluster.begin(holds);
        let waits = cluster.submit(there).expect("it fits");
        let starts = cluster.submit(job(2, 1_000)).expect("it fits");
        let plan = cluster.decide(policy);
        assert_eq!(started(&plan), [starts.0], "{policy}: {waits} has no room");
    }
}

#[test]
fn a_wish_that_comes_too_early_breaks_no_rule() {
    let mut cluster = Cluster::new(&[2]);
    let id = cluster.submit(job(1, 500)).expect("it fits");
    // The first failure is forgiven at once.
    for _ in 0..2 {
        cluster.round(&mut *by_name("fifo").expect("it is listed"));
        cluster.begin(id);
        cluster.fail(id);
    }
    let record = cluster.state.job(id).expect("it starts again");
    assert!(record.not_before_ms > cluster.now_ms, "{record:?}");
    for explain in [true, false] {
        let limits = PlanLimits {
            explain,
            ..PlanLimits::default()
        };
        let mut flow = by_name("flow").expect("it is listed");
        let plan = decide(&mut *flow, &cluster.view(), &limits);
        assert_eq!((started(&plan), plan.stats.refused), (vec![], 0));
    }
}

#[test]
fn nothing_is_learned_of_a_job_whose_end_nobody_saw() {
    let mut cluster = Cluster::new(&[1]);
    let mut history = History::default();
    let mut ends = |is_seen: bool| {
        let id = cluster.submit(job(1, 1_000)).expect("it fits");
        cluster.round(&mut *by_name("fifo").expect("it is listed"));
        cluster.begin(id);
        history.observe(&cluster.view());
        cluster.now_ms += 5_000;
        cluster.end(id);
        if !is_seen {
            // As on a master that did not lead for days.
            cluster.now_ms += 500_000_000;
            cluster.state.events.clear();
        }
        history.observe(&cluster.view());
        let like = cluster.submit(job(1, 1_000)).expect("it fits");
        let like = Arc::clone(cluster.state.job(like).expect("it waits"));
        cluster.commit(Command::CancelJob {
            job: like.id,
            user: "ann".to_owned(),
        });
        history.predict_ms(&like)
    };
    assert_eq!(ends(false), None);
    assert_eq!(ends(true), Some(5_000));
    assert_eq!(ends(false), Some(5_000));
}

#[test]
fn what_is_out_of_service_is_proposed_by_nobody() {
    for policy in NAMES {
        let mut cluster = Cluster::new(&[4]);
        let evidence = Evidence::Xid { xid: 79, at_ms: 1 };
        let findings = vec![Finding {
            gpu: Some(0),
            evidence,
        }];
        let node = *cluster.state.nodes.keys().next().expect("there is one");
        cluster.commit(Command::RecordHealth { node, findings });
        let mut spec = elastic();
        spec.groups[0].max_workers = 2;
        for _ in 0..2 {
            let id = cluster.submit(spec.clone()).expect("it fits");
            cluster.insights.insert(id, known(100_000.0, 0.0));
        }
        let plan = cluster.decide(policy);
        assert_eq!(plan.stats.refused, 0, "{policy}");
        assert_eq!(started(&plan).len(), 2, "{policy}");
    }
}

#[test]
fn what_was_known_of_gpus_is_forgotten_with_them() {
    let mut cluster = Cluster::new(&[8, 4]);
    let mut sia = by_name("sia:interval=0").expect("it is listed");
    let mut spec = elastic();
    spec.groups[0].min_workers = 2;
    let holds = cluster.submit(job(8, 1_000)).expect("it fits");
    cluster.round(&mut *by_name("fifo").expect("it is listed"));
    cluster.begin(holds);
    let waits = [(); 3].map(|()| cluster.submit(spec.clone()).expect("it fits"));
    for job in waits {
        cluster.insights.insert(job, known(100_000.0, 0.0));
    }
    assert!(!started(&cluster.ask(&mut *sia)).is_empty());
    let node = *cluster.state.nodes.keys().next().expect("there are two");
    let lost = cluster.commit(Command::MarkNodeLost {
        node,
        reason: String::new(),
    });
    assert_eq!(lost, CommandResult::Done);
    assert!(
        !started(&cluster.ask(&mut *sia)).is_empty(),
        "there is one kind left"
    );
}

#[test]
fn flow_knows_a_job_by_its_family() {
    let mut cluster = Cluster::new(&[8]);
    let mut flow = by_name("flow:interval=0").expect("it is listed");
    let named = |name: &str| JobSpec {
        name: name.to_owned(),
        borrow: Some(true),
        ..elastic()
    };
    let limits = BatchLimits {
        first: 64,
        most: 4_096,
        local_least: 8,
        local_most: 512,
        fixed: false,
    };
    let model = GpuSpeedModel {
        gpu_model: "a100".into(),
        gpus_per_node: 8,
        limits,
        single_gpu: 100.0,
        fitted: None,
    };
    let seen = [(1, 64), (2, 64), (4, 128)].map(|(workers, samples)| Observation {
        nodes: 1,
        workers,
        samples,
        step_s: 0.01 * f64::from(samples) + if workers > 1 { 0.02 } else { 0.0 },
        synchronise_s: if workers > 1 { 0.02 } else { 0.0 },
    });
    let noise = GradientNoise {
        squared_norm: 1.0,
        variance: 10_000.0,
    };
    let record = |done: f64, at_ms: u64| {
        let record = Record {
            done,
            at_ms,
            noise: Some(noise),
            models: vec![(model.clone(), Arc::new(seen.to_vec()))],
            most_batch: 4_096,
            ..Record::default()
        };
        Arc::new(Insight {
            record: Some(Arc::new(record)),
            ..Insight::default()
        })
    };
    let first = cluster.submit(named("resnet-1")).expect("it fits");
    cluster.round(&mut *flow);
    assert_eq!(held(&cluster)[&first.0], 1, "nothing is known of it");
    cluster.now_ms += 60_000;
    cluster.begin(first);
    cluster
        .insights
        .insert(first, record(6_000.0, cluster.now_ms));
    cluster.ask(&mut *flow);
    cluster.end(first);
    cluster.insights.remove(&first);
    let like = cluster.submit(named("resnet-2")).expect("it fits");
    cluster.round(&mut *flow);
    assert_eq!(held(&cluster)[&like.0], 8, "its family makes use of all");
    cluster.end(like);
    let unlike = cluster.submit(named("bert-1")).expect("it fits");
    cluster.round(&mut *flow);
    assert_eq!(
        held(&cluster)[&unlike.0],
        1,
        "this one is of another family"
    );
}

#[test]
fn a_family_is_known_by_what_its_starts_really_cost() {
    let mut cluster = Cluster::new(&[1]);
    let id = cluster.submit(job(1, 1_000)).expect("it fits");
    cluster.round(&mut *by_name("fifo").expect("it is listed"));
    cluster.begin(id);
    let mut priors = Priors::default();
    // It is said to start in 30 s. After a minute it has done what takes 10 s.
    for (minute, done) in [(0, 0.0), (1, 100.0), (2, 700.0)] {
        let record = Record {
            done,
            at_ms: START_MS + 60_000 * minute,
            ..Record::default()
        };
        let insight = Insight {
            restart_ms: 30_000,
            starting: minute == 0,
            record: Some(Arc::new(record)),
            ..Insight::default()
        };
        cluster.insights.insert(id, Arc::new(insight));
        priors.observe(&cluster.view());
    }
    let record = cluster.state.job(id).expect("it is there");
    assert_eq!(priors.outlook(record, None).start_s, Some(50.0));
}

#[test]
fn a_job_that_goes_on_far_beyond_its_family_is_not_taken_to_end_soon() {
    let mut cluster = Cluster::new(&[2]);
    let mut priors = Priors::default();
    let mut left_after = |done: f64| {
        let id = cluster.submit(job(1, 1_000)).expect("it fits");
        cluster.round(&mut *by_name("fifo").expect("it is listed"));
        cluster.begin(id);
        let record = Record {
            done,
            at_ms: cluster.now_ms,
            ..Record::default()
        };
        let insight = Insight {
            record: Some(Arc::new(record)),
            ..Insight::default()
        };
        cluster.insights.insert(id, Arc::new(insight));
        priors.observe(&cluster.view());
        let record = Arc::clone(cluster.state.job(id).expect("it is there"));
        let shown = cluster.insights.remove(&id);
        let left = priors.outlook(&record, shown.as_deref()).left;
        cluster.end(id);
        priors.observe(&cluster.view());
        left
    };
    for _ in 0..4 {
        left_after(100.0);
    }
    assert!((left_after(60.0) - 40.0).abs() < 1.0);
    assert!(left_after(110.0) < 10.0, "a little beyond what is usual");
    assert!(left_after(1_000.0) > 500.0, "it is of another kind");
}

/// What `learned` plans with these weights for four jobs of different length on eight GPUs.
fn learned(network: Network) -> (Plan, Plan) {
    let mut cluster = Cluster::new(&[8]);
    for total in [1_000.0, 5_000.0, 20_000.0, 100_000.0] {
        let job = cluster.submit(elastic()).expect("it fits");
        cluster.insights.insert(job, known(total, 0.0));
    }
    let mut learned = Learned::new(FlowConfig::default(), network, Priors::default());
    let plan = Plan {
        foreseen: None,
        ..cluster.ask(&mut learned)
    };
    (cluster.decide("flow"), plan)
}

#[test]
fn an_untrained_network_decides_like_flow() {
    let mut network = Artifact::untrained().network;
    let (flow, corrected) = learned(network.clone());
    assert!(!flow.bundles.is_empty());
    assert_eq!(flow, corrected);
    // As drawn for training: only what features count is zero.
    network.embed.fill(0.5);
    let (flow, corrected) = learned(network);
    assert_eq!(flow, corrected);
}

#[test]
fn a_network_has_the_last_word_unless_it_says_no_number() {
    let mut network = Artifact::untrained().network;
    let gpus = features::NAMES.iter().position(|name| *name == "gpus");
    let gpus = gpus.expect("it is a feature");
    network.linear[gpus] = -2.0;
    let (flow, corrected) = learned(network.clone());
    let most = |plan: &Plan| {
        let starts = plan.bundles.iter().flat_map(|bundle| &bundle.starts);
        starts.map(|start| start.placements.len()).max()
    };
    assert!(most(&flow) > Some(1), "{flow:?}");
    assert_eq!(
        most(&corrected),
        Some(1),
        "every GPU beyond the first costs more than it gives"
    );
    network.linear[gpus] = f32::NAN;
    let (flow, corrected) = learned(network);
    assert_eq!(flow, corrected);
}
