//! Measures the cost of reading 8 GPUs once per second, and whether hanging NVML calls delay heartbeats.
//!
//! Run with `cargo run --release -p berth-agent --example telemetry_cost`.
//!
//! Runs a real agent against the fake NVML library and a stub master, in three phases: no call hangs, all calls on one
//! GPU hang, and all calls hang. Prints the CPU share and memory of the agent and its probe, and the heartbeat
//! intervals that the master sees. The probe is the child process in which the agent calls NVML.

#![allow(clippy::print_stdout)]

use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use berth_agent_protocol::Directive;
use berth_fake_nvml::ScenarioPlayer;
use berth_fake_nvml::scenario::{HangingCall, NvmlScenario};
use berth_proto::v1;
use berth_proto::v1::agents_server::{Agents, AgentsServer};
use berth_proto::v1::master_message::Kind;
use clap::Parser;
use rustix::process::{Pid, Signal, kill_process};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio_stream::wrappers::{ReceiverStream, TcpListenerStream};
use tokio_stream::{Stream, StreamExt};
use tonic::{Request, Response, Status, Streaming};

/// Unit of the CPU times in `/proc`.
const TICKS_PER_S: f64 = 100.0;

#[derive(Parser)]
struct Arguments {
    /// GPUs of the machine.
    #[arg(long, default_value_t = 8)]
    gpus: u32,
    /// Seconds of each part.
    #[arg(long, default_value_t = 60)]
    seconds: u64,
    /// The agent's program; beside this one if absent.
    #[arg(long)]
    agent: Option<PathBuf>,
}

/// Arrival times of the agent's messages.
type Heartbeats = Arc<Mutex<Vec<Instant>>>;

/// Records when each message arrives, and answers it with an empty directive.
struct StubMaster(Heartbeats);

impl Agents for StubMaster {
    type SessionStream = Pin<Box<dyn Stream<Item = Result<v1::MasterMessage, Status>> + Send>>;

    async fn session(
        &self,
        request: Request<Streaming<v1::AgentMessage>>,
    ) -> Result<Response<Self::SessionStream>, Status> {
        let (out, messages) = mpsc::channel(64);
        let heartbeats = Arc::clone(&self.0);
        let mut stream = request.into_inner();
        tokio::spawn(async move {
            while let Some(Ok(_)) = stream.next().await {
                if let Ok(mut heartbeats) = heartbeats.lock() {
                    heartbeats.push(Instant::now());
                }
                let directive = Directive {
                    cluster_id: 7,
                    term: 1,
                    applied: 1,
                    lease_ms: 30_000,
                    ..Directive::default()
                };
                let kind = Some(Kind::Directive((&directive).into()));
                if out.send(Ok(v1::MasterMessage { kind })).await.is_err() {
                    return;
                }
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(messages))))
    }
}

/// Stops the agent and its keeper when dropped.
struct AgentProcess {
    child: Child,
    program: PathBuf,
    data: PathBuf,
}

impl Drop for AgentProcess {
    fn drop(&mut self) {
        if let Some(pid) = i32::try_from(self.child.id()).ok().and_then(Pid::from_raw) {
            let _ = kill_process(pid, Signal::TERM);
        }
        let _ = self.child.wait();
        let _ = Command::new(&self.program)
            .args(["keeper-stop", "--grace", "0s", "--dir"])
            .arg(&self.data)
            .stderr(Stdio::null())
            .status();
    }
}

fn main() -> Result<()> {
    let arguments = Arguments::parse();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(measure(&arguments))
}

async fn measure(arguments: &Arguments) -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut nvml = ScenarioPlayer::new(dir.path());
    let mut scenario = NvmlScenario::healthy(arguments.gpus);
    nvml.play(&scenario)?;

    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?;
    let heartbeats = Heartbeats::default();
    let service = AgentsServer::new(StubMaster(Arc::clone(&heartbeats)));
    let serving = tonic::transport::Server::builder()
        .add_service(service)
        .serve_with_incoming(TcpListenerStream::new(listener));
    tokio::spawn(serving);

    let agent = start_agent(arguments, dir.path(), &nvml, &address.to_string())?;
    // The start itself is not measured.
    tokio::time::sleep(Duration::from_secs(5)).await;

    println!(
        "{} GPUs, a reading each second, {} s for each row; heartbeats are due every 1000 ms\n",
        arguments.gpus, arguments.seconds
    );
    println!(
        "| calls | agent, of a core | probe, of a core | agent and probe RSS | heartbeats | median | longest |"
    );
    println!("| --- | --- | --- | --- | --- | --- | --- |");
    measure_phase("all return", arguments, &agent, &heartbeats).await?;
    let hang = |gpu| HangingCall {
        call: "*".into(),
        gpu,
        from: 0.0,
        until: None,
    };
    scenario.hang = vec![hang(Some(arguments.gpus / 2))];
    nvml.play(&scenario)?;
    measure_phase("all on one GPU hang", arguments, &agent, &heartbeats).await?;
    scenario.hang = vec![hang(None)];
    nvml.play(&scenario)?;
    measure_phase("all on all GPUs hang", arguments, &agent, &heartbeats).await
}

fn start_agent(
    arguments: &Arguments,
    dir: &Path,
    nvml: &ScenarioPlayer,
    master: &str,
) -> Result<AgentProcess> {
    // Cargo puts examples one directory below the binaries.
    let default_path = std::env::current_exe()?
        .parent()
        .and_then(Path::parent)
        .map(|target| target.join("berth-agent"));
    let program = arguments
        .agent
        .clone()
        .or(default_path)
        .context("cannot find the agent's program")?;
    if !program.is_file() {
        bail!(
            "{} is not there: cargo build --release -p berth-agent",
            program.display()
        );
    }
    let library = berth_fake_nvml::library_path().map_err(anyhow::Error::msg)?;
    let data = dir.join("data");
    let config = format!(
        "accounts = 'agent'\nname = \"n1\"\nmasters = [{master:?}]\ndata_dir = {data:?}\ngpus = \"auto\"\nmetrics = \"127.0.0.1:0\"\n[telemetry]\nlibrary = {library:?}\n"
    );
    let path = dir.join("agent.toml");
    std::fs::write(&path, config)?;
    let child = Command::new(&program)
        .arg("--config")
        .arg(&path)
        .env("FAKE_NVML_SCENARIO", nvml.file())
        .env("BERTH_LOG", "warn")
        .stderr(std::fs::File::create(dir.join("agent.log"))?)
        .spawn()?;
    Ok(AgentProcess {
        child,
        program,
        data,
    })
}

/// Measures one phase and prints its table row.
async fn measure_phase(
    name: &str,
    arguments: &Arguments,
    agent: &AgentProcess,
    heartbeats: &Heartbeats,
) -> Result<()> {
    let pid = agent.child.id();
    let initial_cpu_s = cpu_s(pid)?;
    let began = Instant::now();
    let mut probes = ProbeCpuTracker::default();
    if let Ok(mut heartbeats) = heartbeats.lock() {
        heartbeats.clear();
    }

    let mut peak_rss_kib = 0;
    while began.elapsed() < Duration::from_secs(arguments.seconds) {
        tokio::time::sleep(Duration::from_millis(200)).await;
        probes.sample(pid);
        let probes_kib: u64 = probes.alive.iter().map(|probe| rss_kib(probe.pid)).sum();
        peak_rss_kib = peak_rss_kib.max(rss_kib(pid) + probes_kib);
    }
    if probes.is_empty() {
        bail!("no probe has read the GPUs");
    }

    let seconds = began.elapsed().as_secs_f64();
    let agent_share = (cpu_s(pid)? - initial_cpu_s) / seconds;
    let probe_share = probes.spent_s() / seconds;
    let times = heartbeats
        .lock()
        .map(|heartbeats| heartbeats.clone())
        .unwrap_or_default();
    let mut gaps: Vec<Duration> = times.windows(2).map(|pair| pair[1] - pair[0]).collect();
    gaps.sort();
    let (Some(median), Some(longest)) = (gaps.get(gaps.len() / 2), gaps.last()) else {
        bail!("no heartbeats came");
    };
    println!(
        "| {name} | {:.2} % | {:.2} % | {:.1} MiB | {} | {} ms | {} ms |",
        agent_share * 100.0,
        probe_share * 100.0,
        peak_rss_kib as f64 / 1024.0,
        gaps.len() + 1,
        median.as_millis(),
        longest.as_millis(),
    );
    Ok(())
}

struct ProbeCpuTime {
    pid: u32,
    initial_s: f64,
    current_s: f64,
}

impl ProbeCpuTime {
    fn spent_s(&self) -> f64 {
        self.current_s - self.initial_s
    }
}

/// Sums the CPU time of an agent's probe processes, including those that were replaced.
#[derive(Default)]
struct ProbeCpuTracker {
    alive: Vec<ProbeCpuTime>,
    /// CPU time of the probes that have exited.
    ended_s: f64,
}

impl ProbeCpuTracker {
    fn is_empty(&self) -> bool {
        self.alive.is_empty() && self.ended_s == 0.0
    }

    fn sample(&mut self, agent: u32) {
        // Not every kernel lists a process's children.
        let processes = std::fs::read_dir("/proc").into_iter().flatten().flatten();
        let pids: Vec<u32> = processes
            .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
            .filter(|pid| is_probe(*pid) && is_child(*pid, agent))
            .collect();
        let is_first_sample = self.is_empty();
        for &pid in &pids {
            let Ok(current_s) = cpu_s(pid) else { continue };
            match self.alive.iter_mut().find(|probe| probe.pid == pid) {
                Some(probe) => probe.current_s = current_s,
                // Exclude CPU time from before this phase. A new probe counts from zero.
                None => self.alive.push(ProbeCpuTime {
                    pid,
                    initial_s: if is_first_sample { current_s } else { 0.0 },
                    current_s,
                }),
            }
        }
        let ended = self
            .alive
            .extract_if(.., |probe| !pids.contains(&probe.pid));
        self.ended_s += ended.map(|probe| probe.spent_s()).sum::<f64>();
    }

    fn spent_s(&self) -> f64 {
        self.alive.iter().map(ProbeCpuTime::spent_s).sum::<f64>() + self.ended_s
    }
}

fn is_child(pid: u32, parent: u32) -> bool {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"));
    status.is_ok_and(|status| status.contains(&format!("\nPPid:\t{parent}\n")))
}

fn is_probe(pid: u32) -> bool {
    let line = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    line.split(|byte| *byte == 0)
        .any(|word| word == b"nvml-probe")
}

/// CPU seconds of a process, including its exited children, such as driver checks.
fn cpu_s(pid: u32) -> Result<f64> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat"))?;
    let (_, after_name) = stat.rsplit_once(") ").context("no fields")?;
    // The fields `utime`, `stime`, `cutime` and `cstime` of proc(5).
    let times = after_name.split(' ').skip(11).take(4);
    let ticks: f64 = times.filter_map(|time| time.parse::<f64>().ok()).sum();
    Ok(ticks / TICKS_PER_S)
}

fn rss_kib(pid: u32) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    line.and_then(|size| size.trim().trim_end_matches(" kB").parse().ok())
        .unwrap_or(0)
}
