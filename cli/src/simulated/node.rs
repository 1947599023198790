//! A made-up node: it speaks as an agent does, and starts no process.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use berth_proto::v1::agents_client::AgentsClient;
use berth_proto::v1::task_event::Kind;
use berth_proto::v1::task_state::{Inventory, Running};
use berth_proto::v1::{self, agent_message, gpu_event, master_message};
use tokio::sync::mpsc;
use tokio::time::{Instant, interval_at};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::transport::Channel;

use super::task::Work;
use super::{MARK, TEAMS, chance};
use crate::show::time::now_ms;

const GPUS: u32 = 8;
const MEMORY: u64 = 80 << 30;
/// Tasks that have ended and whose logs are kept.
const KEPT: usize = 32;

pub(super) fn spec(number: u32, nodes: u32) -> v1::NodeSpec {
    let model = if number < nodes / 3 * 2 {
        "H100"
    } else {
        "A100"
    };
    let gpu = |index| v1::GpuInfo {
        uuid: format!("{MARK}-{number}-{index}"),
        model: model.to_owned(),
        mem_bytes: MEMORY,
        ..v1::GpuInfo::default()
    };
    v1::NodeSpec {
        name: format!("{MARK}-{:01$}", number + 1, nodes.to_string().len()),
        address: "127.255.255.254".to_owned(),
        labels: [(MARK.to_owned(), "yes".to_owned())].into(),
        rack: format!("rack-{}", number / 8),
        millicpu: 128_000,
        mem_bytes: 1 << 40,
        gpus: (0..GPUS).map(gpu).collect(),
        simulated_gpus: true,
        port_first: 20_000,
        port_count: 1_000,
        users: TEAMS.map(str::to_owned).into(),
        takes_files: true,
        takes_services: true,
        ..v1::NodeSpec::default()
    }
}

fn state(key: v1::TaskKey, inventory: Inventory) -> Kind {
    Kind::State(v1::TaskState {
        key: Some(key),
        inventory: Some(inventory),
    })
}

#[derive(Default)]
struct Node {
    seed: u64,
    running: BTreeMap<(u64, u32, u32), Work>,
    /// Each with the time of its end.
    ended: VecDeque<(Work, u64)>,
    news: Vec<Kind>,
}

impl Node {
    fn end(&mut self, code_of: impl Fn(&Work) -> Option<i32>) {
        let at_ms = now_ms();
        for (_, mut work) in self
            .running
            .extract_if(.., |_, work| code_of(work).is_some())
        {
            let exit = v1::TaskExit {
                code: code_of(&work).unwrap_or(0),
                at_ms,
                ..v1::TaskExit::default()
            };
            self.news.extend(work.news(at_ms));
            self.news.push(state(work.key, Inventory::Ended(exit)));
            self.ended.push_front((work, at_ms));
        }
        self.ended.truncate(KEPT);
    }

    fn obey(&mut self, directive: &v1::Directive) {
        let since_ms = now_ms();
        for work in directive
            .launch
            .iter()
            .map(|launch| Work::new(launch, since_ms))
        {
            let key = work.key;
            if !self.ended.iter().any(|(before, _)| before.key == key) {
                self.running
                    .entry((key.job, key.epoch, key.rank))
                    .or_insert(work);
                self.news
                    .push(state(key, Inventory::Running(Running { since_ms })));
            }
        }
        self.end(|Work { key, .. }| {
            let is_meant = |stop: &v1::Tombstone| stop.job == key.job && key.epoch <= stop.through;
            let is_told = directive.notices.iter().any(|notice| notice.job == key.job);
            (is_told || directive.stop.iter().any(is_meant) || directive.stop_tasks.contains(key))
                .then_some(143)
        });
        self.news.extend(directive.check_orders.iter().map(|order| {
            Kind::Readiness(v1::Readiness {
                key: order.key,
                ready: true,
                ..v1::Readiness::default()
            })
        }));
    }

    fn tick(&mut self) {
        let at_ms = now_ms();
        self.end(|work| work.end(at_ms));
        self.news
            .extend(self.running.values_mut().flat_map(|work| work.news(at_ms)));
        let digest = |gpu: u32| {
            let work = self.running.values().find(|work| work.gpus.contains(&gpu));
            let percent = work.map_or(0, |work| work.percent(at_ms));
            let memory = work.map_or(0.0, |work| 0.2 + 0.75 * chance(work.key.job, 3));
            v1::GpuDigest {
                gpu,
                at_ms,
                condition: v1::GpuCondition::Answering.into(),
                util_pct: Some(percent),
                mem_used_bytes: Some((memory * MEMORY as f64) as u64),
                mem_total_bytes: Some(MEMORY),
                temp_c: Some(30 + percent * 2 / 5 + (8.0 * chance(self.seed, gpu.into())) as u64),
                ..v1::GpuDigest::default()
            }
        };
        let digests = (0..GPUS).map(digest).collect();
        let kind = Some(gpu_event::Kind::Digests(gpu_event::Digests { digests }));
        self.news.push(Kind::Gpu(v1::GpuEvent { kind }));
    }

    fn log(&self, asked: &v1::ReadLog) -> v1::LogData {
        let running = self.running.values().map(|work| (work, now_ms()));
        let mut all = running.chain(self.ended.iter().map(|(work, at_ms)| (work, *at_ms)));
        let found = all.find(|(work, _)| Some(work.key) == asked.key);
        let found = found.filter(|_| asked.stream() != v1::LogStream::Stderr);
        v1::LogData {
            request_id: asked.request_id,
            stream: v1::LogStream::Stdout.into(),
            data: found
                .map(|(work, at_ms)| work.log(at_ms))
                .unwrap_or_default()
                .into(),
            eof: true,
            ..v1::LogData::default()
        }
    }
}

/// Until its master is gone. It tells of its tasks and GPUs so often.
pub(super) async fn run(channel: Channel, spec: v1::NodeSpec, every: Duration) -> Option<()> {
    let seed = spec.name.bytes().fold(0u64, |sum, byte| {
        sum.wrapping_mul(31).wrapping_add(byte.into())
    });
    let (outbox, said) = mpsc::unbounded_channel();
    let say = |kind| outbox.send(v1::AgentMessage { kind: Some(kind) }).ok();
    say(agent_message::Kind::Register(v1::Register {
        spec: Some(spec),
        incarnation: 1,
        inventory: Some(v1::AgentReport {
            full_inventory: true,
            events: Vec::new(),
        }),
        reads_origin: true,
        ..v1::Register::default()
    }))?;
    let session = AgentsClient::new(channel)
        .session(UnboundedReceiverStream::new(said))
        .await;
    let (mut orders, mut node) = (
        session.ok()?.into_inner(),
        Node {
            seed,
            ..Node::default()
        },
    );
    let mut ticks = interval_at(Instant::now() + every.mul_f64(chance(seed, 9)), every);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Skip);
    loop {
        tokio::select! {
            _ = ticks.tick() => node.tick(),
            order = orders.message() => match order.ok()??.kind? {
                master_message::Kind::Directive(directive) => node.obey(&directive),
                master_message::Kind::ReadLog(asked) => say(agent_message::Kind::Log(node.log(&asked)))?,
                _ => {}
            }
        }
        let events = Vec::from_iter(
            node.news
                .drain(..)
                .map(|kind| v1::TaskEvent { kind: Some(kind) }),
        );
        if !events.is_empty() {
            say(agent_message::Kind::Report(v1::AgentReport {
                full_inventory: false,
                events,
            }))?;
        }
    }
}
