//! Services that are updated, scaled and rolled back while faults strike, and a gateway with streams open at their replicas.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_agent_core::{Answer, Input, Probe};
use berth_api::gateway::{Answered, Counts};
use berth_api::{GatewayReport, Request, Response};
use berth_types::gateway::{Endpoint, KeyUsage, TokenCounts};
use berth_types::{
    Check, Epoch, GroupSpec, JobChange, JobId, JobSpec, MILLI, Resources, Routes, ServiceSpec,
    TaskKey,
};

use super::{Event, World};
use crate::checkers::Checked;
use crate::client::{Client, Purpose};
use crate::machine::MachineBoot;
use crate::report::Violation;
use crate::rng::Dice;
use crate::workload::{Behaviour, Ending, PlannedJob, QUEUES};

/// Versions that are submitted, of two names.
const VERSIONS: usize = 5;
/// A gateway whose reports are answered so often is in contact. Leaders wait longer than this for one.
const CONTACT_MS: u64 = 4_000;
const LONGEST_STREAM_MS: u64 = 6_000;
const READY_AFTER_MS: u64 = 600;
/// The check that never passes.
const NEVER: &str = "/never";

/// One gateway.
#[derive(Debug, Default)]
pub(crate) struct Gateway {
    /// Its number among clients; the owner of the services has the one before.
    client: Option<usize>,
    serial: u64,
    routes: Routes,
    /// When the report was made that is under way, and the last one that was answered.
    asked_ms: u64,
    heard_ms: u64,
    /// Requests, each with its end. Only those count that began in contact, and have seen no gap since.
    open: Vec<((JobId, Epoch), u64)>,
}

fn draw_version(number: usize, dice: &mut Dice) -> PlannedJob {
    let (ending, run_ms, path) = match dice.between(0, 9) {
        0 => (Ending::Always(1), READY_AFTER_MS / 2, "/"),
        1 => (Ending::Never, 0, NEVER),
        2 => (Ending::Well, 8_000, "/"),
        _ => (Ending::Never, 0, "/"),
    };
    let (workers, min_replicas) = (1 + u32::from(dice.chance(200)), dice.between(0, 2) as u32);
    let spec = JobSpec {
        name: format!("service-{}", dice.between(0, 3) / 3),
        user: "user-1".to_owned(),
        queue: QUEUES[number % QUEUES.len()].to_owned(),
        priority: dice.pick(&[0, -5, 5]).unwrap_or(0),
        grace_ms: 300,
        groups: vec![GroupSpec {
            command: vec!["simulated".into(), number.to_string()],
            min_workers: workers,
            max_workers: workers,
            resources: Resources {
                milligpu: if dice.chance(500) { MILLI } else { 0 },
                ..Resources::default()
            },
            ..GroupSpec::default()
        }],
        service: Some(Arc::new(ServiceSpec {
            min_replicas,
            max_replicas: min_replicas + dice.between(1, 3) as u32,
            ready: Check::Http(path.to_owned()),
            start_timeout_ms: 5_000,
            drain_ms: 2 * (CONTACT_MS + LONGEST_STREAM_MS),
            in_place: dice.chance(200),
            files_digest: Some(0),
            ..ServiceSpec::default()
        })),
        ..JobSpec::default()
    };
    let behaviour = Behaviour {
        run_ms,
        ending,
        ignores_stop: dice.chance(200),
        stops_within_ms: 100,
        checkpoint_ms: None,
        progress_ms: None,
        damaged_per_mille: 0,
        late_ms: 0,
        has_imports: false,
        regroups: None,
    };
    PlannedJob {
        spec: Arc::new(spec),
        behaviour,
        fits: false,
    }
}

/// Every fifth replica passes its checks and fails its requests.
fn outcomes(job: JobId, now_ms: u64) -> Endpoint {
    let fails = job.0.is_multiple_of(5);
    Endpoint {
        succeeded: u32::from(!fails),
        failed: u32::from(fails),
        ejections: if fails {
            (now_ms / 2_000 % 4) as u32
        } else {
            0
        },
        ..Endpoint::default()
    }
}

fn usage(counts: &Counts) -> KeyUsage {
    KeyUsage {
        service: counts.service.clone(),
        key: String::new(),
        tokens: TokenCounts {
            requests: counts.requests.into(),
            ..TokenCounts::default()
        },
    }
}

impl World<'_> {
    /// In the worlds of even seeds.
    pub(super) fn add_services(&mut self) {
        if self.options.seed % 2 == 1 {
            return;
        }
        let (mut dice, first) = (Dice::new(self.options.seed, 9), self.load.jobs.len());
        (self.load.jobs)
            .extend((first..first + VERSIONS).map(|number| draw_version(number, &mut dice)));
        // The third submission only widens the range of the second, and so adopts its replicas.
        let mut edit = self.load.jobs[first + 1].clone();
        if let Some(service) = &mut Arc::make_mut(&mut edit.spec).service {
            Arc::make_mut(service).max_replicas += 1;
        }
        self.load.jobs[first + 2] = edit;
        let owner = Client {
            queue: (first..first + VERSIONS).collect(),
            think_ms: (self.options.safety_ms / (3 * VERSIONS as u64)).max(100),
            ..Client::default()
        };
        let gateway = Client {
            think_ms: 400,
            ..Client::default()
        };
        for client in [owner, gateway] {
            self.calendar
                .at(2_000, Event::ClientActs(self.clients.len()));
            self.clients.push(client);
        }
        self.gateway.client = Some(self.clients.len() - 1);
    }

    /// What the owner or the gateway does next; `None` for any other client.
    pub(super) fn about_services(&mut self, number: usize) -> Option<Option<(Purpose, Request)>> {
        let gateway = self.gateway.client?;
        let is_over = self.healing.is_some() && self.newest.1.served.is_empty();
        match gateway.checked_sub(number)? {
            0 => Some((!is_over).then(|| {
                (
                    Purpose::Route,
                    Request::Route(Box::new(self.gateway_report())),
                )
            })),
            1 => Some(self.as_owner(number)),
            _ => None,
        }
    }

    fn as_owner(&mut self, number: usize) -> Option<(Purpose, Request)> {
        let (roll, user) = (self.fates.client.between(0, 9), "user-1".to_owned());
        let Some(job) = self.clients[number]
            .jobs
            .last()
            .copied()
            .filter(|_| roll < 6 && self.healing.is_none())
        else {
            let planned = self.clients[number].queue.pop_front()?;
            let (key, spec) = (self.draw_key(), Arc::clone(&self.load.jobs[planned].spec));
            return Some((
                Purpose::Submit { planned, key },
                Request::Submit { key, spec },
            ));
        };
        let least = self.fates.client.between(0, 3) as u32;
        let request = match roll {
            0 => Request::ChangeJob {
                job,
                change: JobChange::Requeue { hold: false },
                user,
            },
            1 => Request::Why { job },
            2 => Request::ListServices,
            _ => Request::Scale {
                job,
                group: None,
                min_workers: least,
                max_workers: least + roll as u32 % 2,
                user,
            },
        };
        Some((Purpose::Look, request))
    }

    fn gateway_report(&mut self) -> GatewayReport {
        let (now, gateway, dice) = (self.now(), &mut self.gateway, &mut self.fates.client);
        let in_contact = now < gateway.heard_ms + CONTACT_MS;
        gateway
            .open
            .retain(|(_, end_ms)| now < *end_ms && in_contact);
        let mut counts = Vec::new();
        for route in gateway.routes.routes.iter().filter(|_| in_contact) {
            let (requests, chosen) = (dice.between(0, 2) as u32, dice.pick(&route.endpoints));
            let opened = chosen.iter().filter(|_| requests > 0);
            (gateway.open).extend(opened.map(|one| {
                (
                    (one.job, one.epoch),
                    now + dice.between(1, LONGEST_STREAM_MS),
                )
            }));
            counts.push(Counts {
                service: route.service.clone(),
                requests,
                missed: 0,
                held: if chosen.is_some() { 0 } else { requests },
                answered: vec![Answered {
                    requests,
                    late: 0,
                    busy_us: u64::from(requests) * 1_000_000,
                }],
                light: 0,
                waited_ms: 0,
            });
        }
        let known = gateway
            .routes
            .routes
            .iter()
            .flat_map(|route| &route.endpoints);
        let mut holds = BTreeMap::from_iter(known.map(|one| ((one.job, one.epoch), 0)));
        (gateway.open.iter()).for_each(|(attempt, _)| *holds.entry(*attempt).or_default() += 1);
        (gateway.serial, gateway.asked_ms) = (gateway.serial + 1, now);
        GatewayReport {
            gateway: 1,
            serial: gateway.serial,
            holds: (holds.into_iter().map(|((job, epoch), open)| Endpoint {
                job,
                epoch,
                open,
                ..outcomes(job, now)
            }))
            .collect(),
            usage: counts.iter().map(usage).collect(),
            usage_serial: gateway.serial,
            counts,
            ..GatewayReport::default()
        }
    }

    pub(super) fn on_routes(&mut self, answer: Response) -> Checked {
        let now = self.now();
        let gateway = &mut self.gateway;
        match answer {
            Response::Routes(routes) => {
                gateway.open.retain(|_| now < gateway.heard_ms + CONTACT_MS);
                (gateway.routes, gateway.heard_ms) = (routes, gateway.asked_ms);
                Ok(())
            }
            Response::Error(error) if error.reason == "CLUSTER_NOT_UPGRADED" => Ok(()),
            other => Err(Violation::new(
                super::clients::DESERVED,
                format!("a gateway was answered {other:?}"),
            )),
        }
    }

    /// A task gets a signal.
    pub(super) fn is_drained(&self, key: TaskKey) -> Checked {
        let (now, gateway) = (self.now(), &self.gateway);
        let is_open = gateway
            .open
            .iter()
            .any(|(attempt, end_ms)| *attempt == (key.job, key.epoch) && now < *end_ms);
        let drains = (self.newest.1.job(key.job)).is_some_and(|job| {
            job.epoch == key.epoch && job.drains() && job.tally.live() == job.spec.min_workers()
        });
        let is_cut = is_open && drains && now < gateway.heard_ms + CONTACT_MS;
        Violation::unless(
            !is_cut,
            "a replica is stopped only once its requests are answered",
            || format!("{key:?} has {:?} at {now}", gateway.open),
        )
    }

    pub(super) fn probe(&mut self, at: MachineBoot, probe: &Probe) {
        let process = self.machines[at.machine].keeper.processes.get(&probe.key);
        let listens =
            process.is_some_and(|process| self.now() >= process.started_ms + READY_AFTER_MS);
        let ready = match listens && probe.ready != Check::Http(NEVER.to_owned()) {
            true => Answer::Passed(vec!["model".to_owned()]),
            false => Answer::Failed("it listens on no port yet".to_owned()),
        };
        let (key, delay) = (probe.key, self.fates.machine.between(1, 50));
        if matches!(ready, Answer::Passed(_)) {
            self.passed_probes.insert((key.job, key.epoch));
        }
        self.agent_later(
            at,
            delay,
            Input::Probed {
                key,
                ready,
                live: None,
            },
        );
    }
}
