//! `berth slurm`: a site installs Slurm's commands, and brings its configuration.

use std::path::Path;

use berth_slurm::import::{self, Imported, Node};
use berth_types::script::SLURM_COMMANDS;
use berth_types::{QueueChange, hostlist};
use serde_json::json;

use crate::args::SlurmAction;
use crate::context::Context;
use crate::failure::{Failure, Outcome};
use crate::show::View;

pub(crate) async fn run(context: &Context, action: SlurmAction) -> Outcome {
    match action {
        SlurmAction::Install { directory, force } => install(context, &directory, force),
        SlurmAction::Import { file, apply, nodes } => {
            let read = |name: &str| {
                berth_host::read_small(name)
                    .map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
                    .map_err(|error| error.to_string())
            };
            let imported = import::import(&file.to_string_lossy(), &read)
                .map_err(|refusal| Failure::usage(refusal.text, "nothing was changed"))?;
            if let Some(directory) = &nodes {
                write_nodes(&imported, directory)?;
            }
            if apply {
                let client = context.client()?;
                for (name, change) in &imported.queues {
                    client.set_queue(name, change).await?;
                }
            }
            context.screen.print(&view(&imported, apply))?;
            Ok(0)
        }
    }
}

fn install(context: &Context, directory: &Path, force: bool) -> Outcome {
    let program = std::env::current_exe()?;
    let files = SLURM_COMMANDS.map(|name| directory.join(name));
    let is_ours = |file: &Path| {
        file.read_link()
            .is_ok_and(|target| target.file_name() == program.file_name())
    };
    if let Some(file) = files
        .iter()
        .find(|file| !force && file.symlink_metadata().is_ok() && !is_ours(file))
    {
        let hint = "name another directory and put it first in PATH, or add --force";
        return Err(Failure::usage(
            format!("{} is another program", file.display()),
            hint,
        ));
    }
    std::fs::create_dir_all(directory).map_err(|error| Failure::file(directory, error))?;
    for file in &files {
        let new = file.with_extension(format!("{}", std::process::id()));
        let linked =
            std::os::unix::fs::symlink(&program, &new).and_then(|()| std::fs::rename(&new, file));
        linked.map_err(|error| Failure::file(file, error))?;
    }
    let name = directory.display().to_string();
    let text = format!(
        "{name} has {}; put it first in PATH",
        SLURM_COMMANDS.join(", ")
    );
    context.screen.say(
        &text,
        json!({ "directory": name, "commands": SLURM_COMMANDS }),
        &name,
    )?;
    Ok(0)
}

fn settings(node: &Node) -> String {
    let mut table = toml::Table::new();
    if !node.rack.is_empty() {
        table.insert("rack".to_owned(), node.rack.clone().into());
    }
    if !node.labels.is_empty() {
        table.insert("labels".to_owned(), node.labels.clone().into());
    }
    table.to_string()
}

fn write_nodes(imported: &Imported, directory: &Path) -> Result<(), Failure> {
    std::fs::create_dir_all(directory).map_err(|error| Failure::file(directory, error))?;
    for (name, node) in &imported.nodes {
        let file = directory.join(format!("{}.toml", name.replace('/', "_")));
        std::fs::write(&file, settings(node)).map_err(|error| Failure::file(file, error))?;
    }
    Ok(())
}

/// The command that makes a queue.
fn command(name: &str, change: &QueueChange) -> String {
    let time = |ms: u64| {
        if ms == 0 {
            "none".to_owned()
        } else {
            berth_types::units::exact_duration(ms).replace(' ', "")
        }
    };
    let listed = |names: &Vec<String>| {
        if names.is_empty() {
            "*".to_owned()
        } else {
            names.join(",")
        }
    };
    let flags = [
        (
            "nodes",
            change.nodes.as_ref().map(|names| {
                if names.is_empty() {
                    listed(names)
                } else {
                    hostlist::fold(names.iter().map(String::as_str))
                }
            }),
        ),
        (
            "node-labels",
            change.node_labels.as_ref().map(|labels| {
                listed(
                    &labels
                        .iter()
                        .map(|(name, value)| format!("{name}={value}"))
                        .collect(),
                )
            }),
        ),
        ("default", change.is_default.map(|is| is.to_string())),
        ("time-limit", change.time_limit_ms.map(time)),
        ("default-time", change.default_time_ms.map(time)),
        (
            "mem-per-cpu",
            change
                .mem_per_cpu_bytes
                .map(|bytes| format!("{}M", bytes >> 20)),
        ),
        ("accounts", change.accounts.as_ref().map(listed)),
        ("qos", change.qos.as_ref().map(listed)),
        ("fair-share", change.fair_share.map(|is| is.to_string())),
    ];
    let flags = flags
        .into_iter()
        .filter_map(|(flag, value)| Some([format!("--{flag}"), value?]))
        .flatten();
    let words = Vec::from_iter(
        ["berth", "queue", "set", name]
            .map(str::to_owned)
            .into_iter()
            .chain(flags),
    );
    shlex::try_join(words.iter().map(String::as_str)).unwrap_or_default() + "\n"
}

fn view(imported: &Imported, is_applied: bool) -> View {
    let mut text = if is_applied {
        "# Created queues:\n"
    } else {
        "# Queues that --apply would create:\n"
    }
    .to_owned();
    text.extend(
        imported
            .queues
            .iter()
            .map(|(name, change)| command(name, change)),
    );
    let mut alike = std::collections::BTreeMap::<_, Vec<&str>>::new();
    for (name, node) in imported
        .nodes
        .iter()
        .filter(|(_, node)| **node != Node::default())
    {
        alike.entry(node).or_default().push(name);
    }
    for (node, names) in alike {
        text.extend([
            format!("\n# For the agents of {}:\n", hostlist::fold(names)),
            settings(node),
        ]);
    }
    if !imported.left.is_empty() {
        text += "\n# No counterpart:\n";
        text.extend(imported.left.iter().map(|line| format!("# {line}\n")));
    }
    let nodes = imported
        .nodes
        .iter()
        .map(|(name, node)| json!({ "name": name, "rack": node.rack, "labels": node.labels }));
    View {
        text: crate::console::printable_lines(text.trim_end()) + "\n",
        value: json!({ "queues": imported.queues, "nodes": Vec::from_iter(nodes), "left": imported.left, "applied": is_applied }),
        names: imported.queues.keys().cloned().collect(),
    }
}
