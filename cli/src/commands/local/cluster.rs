//! `berth up`, `berth down`, `berth dev`: a local cluster of real processes.

use std::path::{Path, PathBuf};
use std::time::Duration;

use berth_client::local_cluster::Cluster;
use berth_types::units::counted;
use serde_json::json;

use crate::args::{Dev, Down, Up};
use crate::console::note;
use crate::context::Context;
use crate::failure::{Failure, Outcome};
use crate::local::cluster::{self, Plan, Started};
use crate::local::daemons::{self, AgentSettings, MasterSettings};
use crate::local::{gpus, layout};
use crate::process::asked_to_end;

/// How often `berth dev` looks whether its processes still run.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// How long `berth dev` waits until its processes are ready.
const DEV_READY_WITHIN: Duration = Duration::from_secs(30);

/// GPUs that a node pretends to have unless something is said.
const PRETENDED: u32 = 2;

fn plan_of(args: &Up, dir: &Path) -> Result<Plan, Failure> {
    let pretends = args.agents.is_some_and(|agents| agents != 1)
        || args.gpus_per_agent.is_some()
        || args.gpu_model.is_some()
        || args.gpu_memory.is_some();
    let is_real = !pretends && !Cluster::exists(dir) && gpus::has_real()?;
    let usual = if is_real { 1 } else { 3 };
    let masters = args.masters.unwrap_or(usual);
    if !matches!(masters, 1 | 3 | 5) {
        let hint = "1, 3 or 5: an even number tolerates no more failures";
        return Err(Failure::usage(format!("{masters} masters"), hint));
    }
    Ok(Plan {
        masters,
        first_port: 0,
        agents: args.agents.unwrap_or(usual),
        name_by_address: args.name_by_address,
        master: MasterSettings {
            policy: args.policy.clone(),
            storage: args.storage.clone(),
        },
        agent: AgentSettings {
            gpus: (!is_real).then(|| args.gpus_per_agent.unwrap_or(PRETENDED)),
            gpu_model: args.gpu_model.as_deref().unwrap_or("sim").into(),
            gpu_memory: args.gpu_memory.as_deref().unwrap_or("16GiB").into(),
            cpus: args.cpus_per_agent.clone(),
            memory: args.memory_per_agent.clone(),
        },
        invited: args.invite.clone(),
        settings: Vec::from_iter(args.webhooks.iter().map(|hosts| {
            let hosts = hosts.iter().filter(|host| !host.is_empty()).cloned();
            ("messages", "hosts", Vec::from_iter(hosts).into())
        })),
    })
}

/// `berth up`.
pub(crate) async fn up(context: &Context, args: &Up) -> Outcome {
    if args.team {
        return super::team::up(context, args.ready_within).await;
    }
    let dir = directory(context)?;
    let plan = plan_of(args, &dir)?;
    if Cluster::exists(&dir) {
        note("the directory holds a cluster, which is started again as it is");
    }
    let asked = asked_to_end()?;
    let mut started = cluster::start(&dir, &plan)?;
    let ready = tokio::select! {
        ready = started.ready(args.ready_within) => ready.map(Ok),
        code = asked => Ok(Err(code)),
    };
    if !matches!(ready, Ok(Ok(_))) {
        cluster::end(&started.dir, false)?;
    }
    let nodes = match ready? {
        Ok(nodes) => nodes,
        Err(code) => return Ok(code),
    };
    let dir = started.dir.display().to_string();
    let addresses: Vec<String> = started
        .cluster
        .masters
        .iter()
        .map(|m| m.address.clone())
        .collect();
    let sentence = format!(
        "{} and {} run in {dir}\nexport BERTH_DIR={dir}",
        counted(addresses.len(), "master"),
        counted(started.cluster.agents.len(), "agent")
    );
    let value = json!({ "dir": dir, "addresses": addresses, "agents": started.cluster.agents.len(), "gateway": started.gateway });
    context.screen.say(&sentence, value, &dir)?;
    if context.screen.for_people() {
        note(&format!(
            "the cluster has {}; `berth ui` opens the web UI",
            gpus::told(&nodes)
        ));
    }
    gpus::tell_if_narrowed(&nodes);
    tell_guests(&started, &addresses.join(","));
    Ok(0)
}

fn tell_guests(started: &Started, addresses: &str) {
    let guests = daemons::guests(&started.dir, &started.cluster.masters).join(", ");
    if !guests.is_empty() {
        note(&format!(
            "note: {guests} may submit jobs with BERTH_ADDR={addresses}. These run as you, and can read all your files; --invite '' ends that"
        ));
    }
}

fn directory(context: &Context) -> Result<PathBuf, Failure> {
    context.sources.directory().ok_or_else(|| {
        Failure::usage(
            "no cluster directory was given",
            "add --dir DIR, or set BERTH_DIR",
        )
    })
}

/// `berth down`.
pub(crate) fn down(context: &Context, args: &Down) -> Outcome {
    let dir = directory(context)?;
    let ended = cluster::end(&dir, args.keep_tasks)?;
    if args.purge {
        layout::purge(&dir)?;
    }
    let shown = dir.display().to_string();
    let sentence = match ended.len() {
        0 => format!("the cluster in {shown} was not running"),
        _ => format!("ended {}", ended.join(", ")),
    };
    context
        .screen
        .say(&sentence, json!({ "dir": shown, "ended": ended }), &shown)?;
    Ok(0)
}

/// `berth dev`: one master and one agent until Ctrl-C.
pub(crate) async fn dev(context: &Context, args: &Dev) -> Outcome {
    // Before anything starts, so that no signal ends this process and leaves the others behind.
    let asked = asked_to_end()?;
    let scratch = tempfile::Builder::new().prefix("berth-dev-").tempdir()?;
    let dir = context.sources.dir.clone();
    let dir: &Path = dir.as_deref().unwrap_or(scratch.path());
    let plan = Plan {
        masters: 1,
        first_port: args.port,
        agents: 1,
        name_by_address: false,
        master: MasterSettings {
            policy: args.policy.clone(),
            storage: None,
        },
        agent: AgentSettings {
            gpus: match args.gpus {
                None if gpus::has_real()? => None,
                asked => asked.or(Some(PRETENDED)),
            },
            gpu_model: "sim".into(),
            gpu_memory: "16GiB".into(),
            cpus: None,
            memory: None,
        },
        invited: args.invite.clone(),
        settings: Vec::new(),
    };
    let mut started = cluster::start(dir, &plan)?;
    let running = async {
        let nodes = started.ready(DEV_READY_WITHIN).await?;
        let address = started.cluster.masters.first().map(|m| m.address.clone());
        let (address, gpus) = (address.unwrap_or_default(), gpus::told(&nodes));
        note(&format!(
            "one master at {address} and one agent run in {}, with {gpus}; Ctrl-C ends them",
            dir.display()
        ));
        if dir == scratch.path() {
            note(
                "that also deletes its directory, with logs and checkpoints; --dir names one that stays",
            );
        }
        gpus::tell_if_narrowed(&nodes);
        tell_guests(&started, &address);
        loop {
            tokio::time::sleep(LOOK_EVERY).await;
            started.check_children()?;
        }
    };
    let result: Outcome = tokio::select! {
        failed = running => failed,
        // To be ended is how it ends well.
        _ = asked => Ok(0),
    };
    cluster::end(dir, false)?;
    layout::remove_tree(scratch.path()).map_err(|e| Failure::file(scratch.path(), e))?;
    result
}
