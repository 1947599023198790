//! A fake agent that runs nothing, and reports every task as successful.

use berth_agent_protocol::{AgentReport, Directive, TaskEvent};
use berth_proto::v1;
use berth_proto::v1::agent_message::Kind as AgentKind;
use berth_proto::v1::agents_client::AgentsClient;
use berth_proto::v1::master_message::Kind as MasterKind;
use berth_types::{GpuInfo, NodeSpec, TaskExit, TaskInventory, TaskKey};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tonic::transport::Channel;

pub(crate) struct FakeAgent {
    sender: mpsc::Sender<v1::AgentMessage>,
    incoming: Streaming<v1::MasterMessage>,
    /// The reply to every `ReadLog`.
    pub(crate) output: Vec<u8>,
    pub(crate) launched: Vec<TaskKey>,
    pub(crate) forgotten: Vec<TaskKey>,
}

pub(crate) fn node(name: &str, gpus: u16) -> NodeSpec {
    let gpu = |i| GpuInfo {
        uuid: format!("GPU-{name}-{i}"),
        model: "a100".into(),
        mem_bytes: 80 << 30,
        nvlink_group: 0,
        numa: 0,
    };
    NodeSpec {
        name: name.into(),
        address: "127.0.0.1".into(),
        millicpu: 8_000,
        mem_bytes: 64 << 30,
        gpus: (0..gpus).map(gpu).collect(),
        simulated_gpus: true,
        port_first: 20_000,
        port_count: 100,
        agent_version: "test".into(),
        ..NodeSpec::default()
    }
}

fn message(kind: AgentKind) -> v1::AgentMessage {
    v1::AgentMessage { kind: Some(kind) }
}

impl FakeAgent {
    /// Connects and registers an empty node.
    pub(crate) async fn connect(
        channel: Channel,
        spec: &NodeSpec,
    ) -> Result<FakeAgent, tonic::Status> {
        Self::connect_as(channel, spec, true).await
    }

    /// Like `connect`, but acts as an older agent unless `reads_launch_groups` is set.
    pub(crate) async fn connect_as(
        channel: Channel,
        spec: &NodeSpec,
        reads_launch_groups: bool,
    ) -> Result<FakeAgent, tonic::Status> {
        let (sender, outgoing) = mpsc::channel(64);
        let inventory = AgentReport {
            full_inventory: true,
            events: vec![],
        };
        let register = v1::Register {
            spec: Some(spec.into()),
            incarnation: 1,
            inventory: Some((&inventory).into()),
            reads_launch_groups,
            reads_origin: reads_launch_groups,
            ..v1::Register::default()
        };
        sender
            .send(message(AgentKind::Register(register)))
            .await
            .expect("open");
        let client = AgentsClient::new(channel);
        let mut client = client.max_decoding_message_size(berth_proto::MAX_RESPONSE_BYTES);
        let incoming = client
            .session(ReceiverStream::new(outgoing))
            .await?
            .into_inner();
        Ok(FakeAgent {
            sender,
            incoming,
            output: vec![],
            launched: vec![],
            forgotten: vec![],
        })
    }

    pub(crate) async fn receive(&mut self) -> Result<Option<MasterKind>, tonic::Status> {
        Ok(self.incoming.message().await?.and_then(|m| m.kind))
    }

    pub(crate) async fn report(&self, events: Vec<TaskEvent>) {
        let report = AgentReport {
            full_inventory: false,
            events,
        };
        let _ = self
            .sender
            .send(message(AgentKind::Report((&report).into())))
            .await;
    }

    /// Follows directives until the stream ends. Each launched task exits at once with code 0.
    pub(crate) async fn run(mut self) {
        let mut heartbeat = tokio::time::interval(std::time::Duration::from_millis(500));
        loop {
            tokio::select! {
                received = self.receive() => match received {
                    Ok(Some(kind)) => self.handle(kind).await,
                    _ => return,
                },
                _ = heartbeat.tick() => self.report(vec![]).await,
            }
        }
    }

    pub(crate) async fn handle(&mut self, kind: MasterKind) {
        match kind {
            MasterKind::Directive(directive) => {
                let directive = Directive::try_from(directive).expect("well formed");
                let mut events = Vec::new();
                for task in &directive.launch {
                    if self.launched.contains(&task.key) {
                        continue;
                    }
                    self.launched.push(task.key);
                    let exit = TaskExit {
                        code: 0,
                        at_ms: 2,
                        reason: String::new(),
                        node_fault: false,
                        usage: None,
                    };
                    events.push(TaskEvent::State(
                        task.key,
                        TaskInventory::Running { since_ms: 1 },
                    ));
                    events.push(TaskEvent::State(task.key, TaskInventory::Ended(exit)));
                }
                self.forgotten.extend(&directive.forget);
                if !events.is_empty() {
                    self.report(events).await;
                }
            }
            MasterKind::ReadLog(read) => self.send_log(&read).await,
            // The fake runs no processes, so these do not apply.
            MasterKind::Redirect(_)
            | MasterKind::LogCredit(_)
            | MasterKind::CloseLog(_)
            | MasterKind::OpenPipe(_)
            | MasterKind::PipeData(_)
            | MasterKind::PipeCredit(_)
            | MasterKind::ImportImage(_)
            | MasterKind::ClosePipe(_) => {}
        }
    }

    async fn send_log(&self, read: &v1::ReadLog) {
        assert!(
            self.output.len() as u64 <= read.credit_bytes,
            "the fake has no use for more credit"
        );
        let data = v1::LogData {
            request_id: read.request_id,
            stream: v1::LogStream::Stdout.into(),
            offset: 0,
            data: self.output.clone().into(),
            eof: true,
            error: String::new(),
        };
        let _ = self.sender.send(message(AgentKind::Log(data))).await;
    }
}
