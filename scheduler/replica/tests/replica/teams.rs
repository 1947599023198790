//! Teams, QOS and an admin's rights, for every kind of work.

use std::sync::Arc;

use berth_api::{Request, Response};
use berth_state::{codec, query};
use berth_types::{
    AdminChange, Amendment, Booking, Clearance, JobChange, JobId, JobSpec, Layout, Qos, QueueState,
    Revision, SiteConfig, Team,
};

use crate::cluster::Cluster;
use crate::job_kinds::{HOUR_MS, KINDS, spec};

fn booked(kind: &str, account: &str, qos: &str) -> JobSpec {
    let booking = Booking {
        account: account.into(),
        qos: qos.into(),
        ..Booking::default()
    };
    JobSpec {
        booking: Some(Arc::new(booking)),
        ..spec(kind)
    }
}

fn team<'a>(config: &'a mut SiteConfig, name: &str) -> &'a mut Team {
    config.teams.entry(name.into()).or_default()
}

fn outcome(answer: Response) -> Result<Response, String> {
    match answer {
        Response::Error(error) => Err(format!("{}: {}", error.reason, error.message)),
        answer => Ok(answer),
    }
}

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(result: Result<T, String>, why: &str) {
    assert!(
        result.as_ref().is_err_and(|error| error.contains(why)),
        "{result:?}"
    );
}

impl Cluster {
    /// The user of this kind is in `vision`, below `research`, and not in `ads`.
    fn with_teams(kind: &str) -> Self {
        let mut cluster = Self::for_all_kinds();
        cluster.configure(|config| {
            team(config, "ads").groups = vec!["staff".into()];
            team(config, "research").qos = vec!["normal".into(), "long".into()];
            let vision = team(config, "vision");
            (vision.parent, vision.members) = ("research".into(), vec![spec(kind).user]);
            config.qos = ["high", "long"]
                .map(|name| {
                    (
                        name.into(),
                        Qos {
                            priority: 7,
                            ..Qos::default()
                        },
                    )
                })
                .into();
        });
        cluster
    }

    fn try_configure(
        &mut self,
        revision: Option<u64>,
        change: impl FnOnce(&mut SiteConfig),
    ) -> Result<Response, String> {
        let mut config = query::config(self.state());
        change(&mut config);
        let answer = self.ask(
            self.leader(),
            Request::ApplyConfig {
                config: config.into(),
                revision,
            },
        );
        assert_eq!(self.state().check(), Ok(()));
        outcome(answer)
    }

    fn configure(&mut self, change: impl FnOnce(&mut SiteConfig)) {
        self.try_configure(None, change).expect("it is valid");
    }

    fn offer(&mut self, spec: JobSpec) -> Result<JobId, String> {
        let key = self.key();
        match outcome(self.ask(
            self.leader(),
            Request::Submit {
                key,
                spec: spec.into(),
            },
        ))? {
            Response::Submitted { job, .. } => Ok(job),
            other => panic!("{other:?}"),
        }
    }

    fn order(&mut self, job: JobId, change: JobChange) -> Result<Response, String> {
        outcome(self.ask(
            self.leader(),
            Request::ChangeJob {
                job,
                change,
                user: "root".into(),
            },
        ))
    }

    fn running(&mut self) -> usize {
        self.obey(4);
        assert_eq!(self.state().check(), Ok(()));
        self.state().active.len()
    }
}

#[test]
fn membership_and_limits_hold_for_every_kind() {
    for kind in KINDS {
        let mut cluster = Cluster::with_teams(kind);
        assert_refused(
            cluster.offer(booked(kind, "ads", "")),
            "no member of team `ads`",
        );
        assert_refused(cluster.offer(booked(kind, "research", "")), "no member");
        assert_refused(
            cluster.offer(booked(kind, "", "high")),
            "may not use QOS `high`",
        );
        cluster.configure(|config| {
            team(config, "research").limits.total = [("jobs".into(), 0)].into()
        });
        let job = cluster.offer(booked(kind, "", "LONG")).unwrap();
        let admitted = &cluster.state().jobs[&job].spec;
        assert_eq!(
            (
                admitted.booked(|booking| &booking.account),
                admitted.qos(),
                admitted.priority
            ),
            ("vision", "long", 7)
        );
        assert_eq!(cluster.running(), 0, "{kind}");
        cluster.configure(|config| {
            team(config, "research").limits.total = [("gpus".into(), 1_000)].into();
            team(config, "vision").members.clear();
        });
        assert_eq!(cluster.running(), 0, "{kind}");
        cluster.configure(|config| team(config, "vision").members = vec![spec(kind).user]);
        assert_eq!(cluster.running(), 1, "{kind}");
        let state = cluster.state();
        assert_eq!(
            codec::decode_state(&codec::encode_state(state))
                .unwrap()
                .teams,
            state.teams
        );
        let usage = query::team_usage(state, 0, u64::MAX, state.time_ms + HOUR_MS);
        assert!(
            matches!(&usage.rows[..], [row] if row.team == "vision" && row.gpu_ms.abs_diff(HOUR_MS) < 5_000),
            "{usage:?}"
        );
    }
}

#[test]
fn a_user_of_several_teams_names_one_or_has_a_default() {
    let mut cluster = Cluster::with_teams("job");
    let clearance = Some(Arc::new(Clearance {
        groups: vec!["staff".into()],
        ..Clearance::default()
    }));
    let staff = || JobSpec {
        clearance: clearance.clone(),
        ..spec("job")
    };
    assert_refused(cluster.offer(staff()), "several teams");
    assert_refused(
        cluster.offer(JobSpec {
            user: "guest".into(),
            ..spec("job")
        }),
        "in no team",
    );
    cluster.configure(|config| config.default_teams = [(staff().user, "ads".into())].into());
    let job = cluster.offer(staff()).unwrap();
    assert_eq!(
        cluster
            .state()
            .teams
            .names_above(&cluster.state().jobs[&job].spec),
        ["ads"]
    );
}

#[test]
fn a_configuration_applies_whole_or_not_at_all() {
    let mut cluster = Cluster::with_teams("job");
    cluster.offer(spec("job")).unwrap();
    let (before, revision) = (
        query::config(cluster.state()),
        cluster.state().teams.revision,
    );
    type Change = fn(&mut SiteConfig);
    let changes: [(Change, _, _); 4] = [
        (
            |config| team(config, "research").parent = "vision".into(),
            revision,
            "cycle",
        ),
        (
            |config| _ = config.teams.remove("vision"),
            revision,
            "while it has jobs",
        ),
        (
            |config| _ = config.qos.remove("long"),
            revision,
            "no QOS `long`",
        ),
        (|_| {}, revision - 1, "CONFIG_CHANGED"),
    ];
    for (change, revision, why) in changes {
        let result = cluster.try_configure(Some(revision), |config| {
            config.queues.entry("new".into()).or_default();
            change(config);
        });
        assert_refused(result, why);
        assert_eq!(query::config(cluster.state()), before);
    }
}

#[test]
fn jobs_from_before_the_teams_go_on_and_a_moved_team_takes_its_jobs_along() {
    let mut cluster = Cluster::for_all_kinds();
    cluster.offer(spec("job")).unwrap();
    let mut outsider = JobSpec {
        user: "guest".into(),
        ..booked("job", "vision", "")
    };
    outsider.starts.held = true;
    let outsider = cluster.offer(outsider).unwrap();
    assert_eq!(cluster.running(), 1);
    cluster.configure(|config| team(config, "vision").members = vec![spec("job").user]);
    cluster.order(outsider, JobChange::Release).unwrap();
    assert_eq!(cluster.running(), 2);
    cluster.configure(|config| {
        team(config, "research");
        team(config, "vision").parent = "research".into();
    });
    let views = query::team_views(cluster.state(), 0);
    assert_eq!(
        Vec::from_iter(views.iter().map(|team| team.used["gpus"])),
        [1_000; 2]
    );
}

#[test]
fn no_update_gets_around_what_a_submission_is_refused() {
    let mut cluster = Cluster::with_teams("job");
    cluster.configure(|config| {
        team(config, "research").limits.time_limit_ms = HOUR_MS;
        config.qos.entry("long".into()).or_default().limits.per_user =
            [("submitted".into(), 2)].into();
        config
            .queues
            .entry("default".into())
            .or_default()
            .terms
            .state = QueueState::Paused;
        config
            .queues
            .entry("strict".into())
            .or_default()
            .terms
            .admins_raise = true;
    });
    cluster.offer(booked("array", "", "long")).unwrap();
    assert_refused(
        cluster.offer(booked("job", "", "long")),
        "QOSMaxSubmitJobPerUserLimit",
    );
    let job = cluster.offer(spec("job")).unwrap();
    assert_eq!(cluster.state().jobs[&job].spec.time_limit_ms, HOUR_MS);
    cluster
        .order(
            job,
            JobChange::Amend(Amendment {
                priority: Some(9),
                ..Amendment::default()
            }),
        )
        .unwrap();
    let revise = |change: fn(&mut Revision)| {
        let mut revision = Box::<Revision>::default();
        change(&mut revision);
        JobChange::Revise(revision)
    };
    for (change, why) in [
        (revise(|new| new.account = Some("ads".into())), "no member"),
        (revise(|new| new.qos = Some("high".into())), "may not use"),
        (
            revise(|new| new.qos = Some("long".into())),
            "2 unfinished jobs",
        ),
        (
            revise(|new| new.queue = Some("strict".into())),
            "only admins",
        ),
        (
            JobChange::TimeLimit {
                limit_ms: 0,
                by_admin: false,
            },
            "longer than team",
        ),
    ] {
        assert_refused(cluster.order(job, change), why);
    }
}

#[test]
fn a_script_gets_the_cpus_and_memory_of_its_gpus() {
    let mut cluster = Cluster::for_all_kinds();
    cluster.configure(|config| {
        let terms = &mut config.queues.entry("default".into()).or_default().terms;
        (
            terms.cpus_per_gpu,
            terms.mem_per_gpu_bytes,
            terms.mem_per_cpu_bytes,
        ) = (3, 100, 7);
    });
    for (gpus_per_node, cpus_per_task, expected) in [
        (2, 0, (6_000, 200)),
        (2, 1, (1_000, 200)),
        (0, 2, (2_000, 14)),
    ] {
        let mut script = spec("script");
        script.groups[0].layout = Some(Arc::new(Layout {
            gpus_per_node,
            cpus_per_task,
            ..Layout::default()
        }));
        let job = cluster.offer(script).unwrap();
        let each = &cluster.state().jobs[&job].spec.groups[0].resources;
        assert_eq!((each.millicpu, each.mem_bytes), expected);
    }
}

#[test]
fn only_an_admin_ends_an_admins_hold() {
    for kind in ["job", "array", "script", "script array"] {
        let mut cluster = Cluster::for_all_kinds();
        let job = cluster.offer(spec(kind)).unwrap();
        let running = cluster.running();
        cluster
            .order(job, JobChange::ByAdmin(AdminChange::RequeueAndHold))
            .unwrap();
        assert_eq!(cluster.running(), 0);
        for part in cluster.state().with_children(&cluster.state().jobs[&job]) {
            cluster
                .order(part, JobChange::Requeue { hold: true })
                .unwrap();
            assert_refused(cluster.order(part, JobChange::Release), "HELD_BY_ADMIN");
        }
        cluster
            .order(job, JobChange::ByAdmin(AdminChange::HoldForOwner))
            .unwrap();
        cluster.order(job, JobChange::Release).unwrap();
        assert_eq!(cluster.running(), running, "{kind}");
    }
}

#[test]
fn a_second_component_gets_around_neither_the_state_nor_the_limits_of_its_queue() {
    let mut cluster = Cluster::for_all_kinds();
    cluster.configure(|config| {
        config
            .queues
            .entry("paused".into())
            .or_default()
            .terms
            .state = QueueState::Paused;
        config
            .queues
            .entry("small".into())
            .or_default()
            .terms
            .job_limit = [("nodes".into(), 1)].into();
    });
    let with_second_in = |queue: &str| {
        let mut script = spec("script");
        let mut second = script.groups[0].clone();
        (second.name, second.resources.milligpu) = ("second".into(), 0);
        script.groups.push(second);
        let names = ["", queue].map(|queue| berth_types::ComponentNames {
            queue: queue.into(),
            ..Default::default()
        });
        Arc::make_mut(script.batch.as_mut().unwrap()).components = names.into();
        script
    };
    assert_refused(cluster.offer(with_second_in("small")), "limits of `small`");
    cluster.offer(with_second_in("paused")).unwrap();
    cluster.offer(with_second_in("")).unwrap();
    assert_eq!(cluster.running(), 1);
}

#[test]
fn a_job_is_not_scaled_beyond_what_its_team_may_ever_have() {
    let mut cluster = Cluster::with_teams("job");
    let job = cluster.offer(spec("job")).unwrap();
    let mut scale = |limit, workers| {
        cluster.configure(|config| {
            team(config, "research").limits.total = [("gpus".into(), limit)].into()
        });
        let request = Request::Scale {
            job,
            group: None,
            min_workers: workers,
            max_workers: workers,
            user: "ada".into(),
        };
        outcome(cluster.ask(cluster.leader(), request))
    };
    let worker = spec("job").min_milligpu();
    assert_refused(scale(worker, 2), "team research has a limit");
    scale(2 * worker, 2).unwrap();
    scale(0, 1).unwrap();
}
