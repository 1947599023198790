//! What the masters know of themselves and of the nodes, judged.

use berth_api::MasterView;
use berth_api::diagnosis::Diagnosis;
use berth_api::diagnosis::Verdict::{Fault, Untested, Warning};
use berth_types::node::CERTIFICATE_EXPIRED;
use berth_types::{HealthStage, HealthView, IsolationKind, NodeState, NodeView};

use crate::local::gpus::are_declared;

/// NTP keeps clocks far closer than this.
pub(super) const MAX_CLOCK_MS: u64 = 2_000;

pub(super) fn of_masters(masters: &[MasterView], alarm: &str) -> Vec<Diagnosis> {
    let mut all = Vec::new();
    for master in masters {
        let (id, address) = (master.id, &master.info.address);
        if !master.reachable {
            let cure = format!("start berth-scheduler there, or `berth masters replace {id}`");
            all.push(Diagnosis::new(
                "masters",
                Fault,
                format!("master {id} at {address} does not answer"),
                cure,
            ));
        }
        if master.is_disk_full {
            let finding = format!("the disk of master {id} is full, so it writes nothing");
            let cure = "free space there, but delete nothing in its data directory";
            all.push(Diagnosis::new("masters", Fault, finding, cure));
        }
        if let Some(ms) = master
            .clock_ahead_ms
            .map(i64::unsigned_abs)
            .filter(|ms| *ms > MAX_CLOCK_MS)
        {
            let finding = format!("master {id} is {} s off the other masters", ms / 1_000);
            all.push(Diagnosis::new(
                "clock",
                Fault,
                finding,
                "run chrony or systemd-timesyncd there",
            ));
        }
    }
    if !alarm.is_empty() {
        all.push(Diagnosis::new(
            "masters",
            Fault,
            alarm,
            "see docs/operate/troubleshooting.md",
        ));
    }
    if all.is_empty() {
        all.push(Diagnosis::ok(
            "masters",
            format!("{0} of {0} answer", masters.len()),
        ));
    }
    all
}

pub(super) fn takes_jobs(node: &NodeView) -> bool {
    node.connected && node.state == NodeState::Ready && node.reason.is_empty()
}

pub(super) fn hides_gpus(node: &NodeView) -> bool {
    node.isolation.enforced.iter().any(|name| name == "devices")
}

pub(super) fn of_only_pods(node: &NodeView) -> Option<Diagnosis> {
    let cure = if crate::show::node::refuses_native_jobs(node) {
        "run its agent on the host, without `only_pods`, to run other jobs too"
    } else if node.spec.admission.only_pods {
        "use a DRA driver instead of the device plugin to run other jobs too"
    } else {
        return None;
    };
    let finding = "the node runs only pods";
    Some(Diagnosis::new("jobs", Untested, finding, cure))
}

pub(super) fn of_node(node: &NodeView) -> Vec<Diagnosis> {
    let (name, reason) = (&node.spec.name, &node.reason);
    if reason.starts_with(CERTIFICATE_EXPIRED) {
        let cure = "`berth join` there with a new token; see docs/operate/repairs.md";
        return vec![Diagnosis::new("agent", Fault, CERTIFICATE_EXPIRED, cure)];
    }
    if !node.connected || node.state == NodeState::Lost {
        let cure =
            "`systemctl status berth-agent` there; its log says why it does not reach the masters";
        return vec![Diagnosis::new("agent", Fault, "not connected", cure)];
    }
    let mut all = Vec::from_iter(of_only_pods(node));
    if !takes_jobs(node) {
        let cure = format!(
            "`berth node {name}` says more; `berth undrain {name}` ends an operator's drain"
        );
        let reason = Some(&**reason).filter(|reason| !reason.is_empty());
        let finding = format!(
            "the node takes no jobs: {}",
            reason.unwrap_or("it is drained")
        );
        all.push(Diagnosis::new("agent", Fault, finding, cure));
    }
    all.extend((node.health.iter()).filter_map(|health| of_health(health, name)));
    if node.isolation.kind != IsolationKind::Cgroup {
        let cure = "run the agent by its systemd unit, or set `isolation.cgroup`";
        all.push(Diagnosis::new(
            "control groups",
            Warning,
            format!("tasks run without a cgroup ({})", node.isolation.note),
            cure,
        ));
    }
    if are_declared(node) {
        let cure = "set gpus = \"auto\" on nodes with NVIDIA's or AMD's driver";
        all.push(Diagnosis::new(
            "driver",
            Warning,
            "its GPUs are declared or simulated, so there is no NVML telemetry",
            cure,
        ));
    } else if node.spec.gpus.len() > 1 && !hides_gpus(node) {
        let finding =
            "a job can open the GPUs of others; only CUDA_VISIBLE_DEVICES keeps it to its own";
        let cure = format!(
            "run the agent as root, with cgroups; `berth node {name}` says what is missing"
        );
        all.push(Diagnosis::new("GPUs of a job", Warning, finding, cure));
    }
    all
}

fn of_health(health: &HealthView, name: &str) -> Option<Diagnosis> {
    let newest = health.evidence.first().or(health.history.first());
    let seen = newest.map_or("", |note| &note.text);
    match (health.stage, health.gpu) {
        (HealthStage::Suspect, gpu) => {
            let what = gpu.map_or_else(|| "the node".to_owned(), |gpu| format!("GPU {gpu}"));
            let finding = format!("{what} is in service, but suspect: {seen}");
            let cure = format!("`berth node {name}` lists the evidence");
            Some(Diagnosis::new("health", Warning, finding, cure))
        }
        (HealthStage::Healthy, _) | (_, None) => None,
        (_, Some(gpu)) => {
            let finding = format!("GPU {gpu} is out of service: {seen}");
            let cure = cure_of_gpu(seen, name, gpu);
            Some(Diagnosis::new("driver", Fault, finding, cure))
        }
    }
}

/// For a GPU of which this was seen.
fn cure_of_gpu(seen: &str, name: &str, gpu: u16) -> String {
    match seen {
        _ if seen.contains("MIG") => "create instances with `nvidia-smi mig -cgi PROFILE -C`, or turn MIG off: `nvidia-smi -i N -mig 0`".to_owned(),
        _ if seen.contains("version mismatch") => {
            format!("load the upgraded kernel module: `berth node reboot {name}`")
        }
        _ if seen.contains("compute mode") => "`nvidia-smi -i N -c DEFAULT`".to_owned(),
        _ if seen.contains("its memory") || seen.contains("occupied") => {
            "stop the process that holds its memory; the GPU returns by itself".to_owned()
        }
        _ if seen.contains("does not answer") => {
            "`berth doctor --local` there looks at the driver".to_owned()
        }
        _ => format!("reset or replace it, then `berth node return {name} --gpu {gpu}`"),
    }
}
