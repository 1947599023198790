//! `berth slurm import`: its files, its calls and its report.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use berth_client::Client;
use berth_slurm::import::{self, GPU_TYPE_LABEL, Imported, Node, Outcome, Request, Setting};
use berth_types::{DEFAULT_QUEUE, SiteConfig, hostlist};
use serde_json::json;

use crate::accounting::change_config;
use crate::args::Import;
use crate::console::{note, printable_lines};
use crate::context::Context;
use crate::failure::Failure;
use crate::show::View;

/// The headings of the report, in the order of [`Outcome::ALL`].
const HEADINGS: [&str; 5] = [
    "Not needed",
    "Imported",
    "No equivalent",
    "Loss accepted",
    "Kept closed",
];

pub(crate) async fn run(context: &Context, args: Import) -> Result<u8, Failure> {
    let read = |name: &str| match berth_host::read_small(name) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        read => read.map(Some).map_err(|error| error.to_string()),
    };
    let name = |path: PathBuf| path.display().to_string();
    let request = Request {
        file: name(args.file),
        accounts: args.accounts.map(name),
        qos: args.qos.map(name),
        accepted_losses: args.accept_loss,
        gpu_types: args.gpu_type,
    };
    let imported = import::import(&request, &read)
        .map_err(|refusal| Failure::usage(refusal.text, "nothing was changed"))?;
    if let Some(directory) = &args.nodes {
        write_nodes(&imported, directory)?;
    }
    let kept = match args.apply {
        true => Some(apply(&context.client()?, &imported).await?),
        false => None,
    };
    context
        .screen
        .print(&view(&imported, kept.as_deref(), args.site_file))?;
    let closing = imported
        .settings
        .iter()
        .filter(|setting| setting.outcome == Outcome::KeptClosed);
    let keys = Vec::from_iter(BTreeSet::from_iter(
        closing.map(|setting| setting.key.as_str()),
    ));
    if !keys.is_empty() && context.screen.for_people() {
        note(&format!(
            "warning: Berth cannot enforce {}, so parts of the site take no jobs; see `Kept closed`",
            keys.join(", ")
        ));
    }
    Ok(0)
}

fn names(config: &SiteConfig) -> BTreeSet<String> {
    let queues = config
        .queues
        .keys()
        .filter(|name| *name != DEFAULT_QUEUE)
        .map(|name| format!("queue {name}"));
    let teams = config.teams.keys().map(|name| format!("team {name}"));
    queues
        .chain(teams)
        .chain(config.qos.keys().map(|name| format!("QOS {name}")))
        .collect()
}

/// Returns what the cluster has beside the import.
async fn apply(client: &Client, imported: &Imported) -> Result<Vec<String>, Failure> {
    let merge = |config: &mut SiteConfig| {
        imported.merge_into(config);
        Ok::<_, Failure>(())
    };
    if let Some(config) = change_config(client, merge).await? {
        return Ok(Vec::from_iter(&names(&config) - &names(&imported.config)));
    }
    if imported.needs_teams() {
        let what = "these masters cannot enforce the site's restrictions, so nothing was changed";
        return Err(Failure::local(what, "upgrade all masters first"));
    }
    for (name, mut change) in imported.queue_changes() {
        change.max_priority = Some(0);
        client.set_queue(name, &change).await?;
    }
    note(
        "warning: these masters take only the nodes, time limits, memory per CPU, accounts and QOS of queues; import again after their upgrade",
    );
    Ok(Vec::new())
}

fn agent_settings(node: &Node) -> String {
    let mut table = toml::Table::new();
    if !node.rack.is_empty() {
        table.insert("rack".to_owned(), node.rack.clone().into());
    }
    for (key, values) in [("labels", &node.labels), ("hooks", &node.hooks)] {
        table.extend((!values.is_empty()).then(|| (key.to_owned(), values.clone().into())));
    }
    table.to_string()
}

fn write_nodes(imported: &Imported, directory: &Path) -> Result<(), Failure> {
    std::fs::create_dir_all(directory).map_err(|error| Failure::file(directory, error))?;
    for (name, node) in &imported.nodes {
        let file = directory.join(format!("{}.toml", name.replace('/', "_")));
        std::fs::write(&file, agent_settings(node)).map_err(|error| Failure::file(file, error))?;
    }
    Ok(())
}

fn line(setting: &Setting) -> String {
    let closes = Vec::from_iter(setting.closes.iter().map(String::as_str)).join(", ");
    let verb = if closes.is_empty() { "" } else { " closes " };
    format!(
        "{}: {}={}{verb}{closes}",
        setting.place, setting.key, setting.value
    )
}

/// The settings of one outcome, under their notes. Those that need no attention appear only by their keys.
fn section(settings: &[&Setting]) -> String {
    let (mut keys, mut by_note) = (BTreeSet::new(), BTreeMap::<&str, String>::new());
    for setting in settings {
        match (setting.outcome, setting.note.as_str()) {
            (Outcome::NotNeeded, _) | (Outcome::Imported, "") => {
                _ = keys.insert(setting.key.as_str())
            }
            (_, note) => *by_note.entry(note).or_default() += &format!("  {}\n", line(setting)),
        }
    }
    let keys = Vec::from_iter(keys);
    let keys = keys.chunks(6).map(|keys| format!("  {}\n", keys.join(" ")));
    keys.chain(
        by_note
            .iter()
            .map(|(note, lines)| format!("{lines}      {note}\n")),
    )
    .collect()
}

fn comment(text: &str) -> String {
    String::from_iter(
        text.lines()
            .map(|line| format!("\n# {line}").trim_end().to_owned()),
    ) + "\n"
}

/// The settings of nodes: as comments, or as TOML in a here-document, which a shell skips.
fn agents(imported: &Imported, as_comments: bool) -> String {
    let mut alike = BTreeMap::<_, Vec<&str>>::new();
    for (name, node) in imported
        .nodes
        .iter()
        .filter(|(_, node)| **node != Node::default())
    {
        alike.entry(node).or_default().push(name);
    }
    let blocks = String::from_iter(alike.into_iter().map(|(node, names)| {
        let text = format!(
            "For the agents of {}:\n{}",
            hostlist::fold(names),
            agent_settings(node)
        );
        if as_comments {
            comment(&text)
        } else {
            format!("\n# {text}")
        }
    }));
    match as_comments {
        true => blocks,
        false => format!("\n: <<'# End of the agents.'{blocks}\n# End of the agents.\n"),
    }
}

fn report(imported: &Imported, kept: Option<&[String]>) -> String {
    let mut parts = Vec::new();
    for (heading, (_, outcome)) in HEADINGS.into_iter().zip(Outcome::ALL) {
        let settings = Vec::from_iter(
            imported
                .settings
                .iter()
                .filter(|setting| setting.outcome == outcome),
        );
        parts.extend(
            (!settings.is_empty())
                .then(|| format!("{heading} ({}):\n{}", settings.len(), section(&settings))),
        );
    }
    if imported.config.queues.contains_key(DEFAULT_QUEUE) {
        parts.push("No partition is the default, so the queue `default` is closed.".to_owned());
    }
    if let Some(kept) = kept.filter(|kept| !kept.is_empty()) {
        parts.push(format!(
            "Not in these files, and still on the cluster: {}",
            kept.join(", ")
        ));
    }
    let verdict = if kept.is_some() {
        "Applied."
    } else {
        "Nothing was changed: add --apply."
    };
    parts.push(format!(
        "{verdict} `-o json` lists every key with its line."
    ));
    parts.iter().map(|part| comment(part)).collect()
}

/// A shell script. Other scripts read it, so it has the headings of 0.3.0, and TOML outside of comments for the same sites.
fn script(imported: &Imported, commands: &[String], kept: Option<&[String]>) -> String {
    let heading = match kept {
        Some(_) => "These queues are made",
        None => "Queues, which --apply makes",
    };
    let is_plain = |node: &Node| {
        node.rack.is_empty() && node.labels.keys().all(|label| label == GPU_TYPE_LABEL)
    };
    let mut text = format!("# {heading}:\n{}\n", commands.join("\n"));
    text += &agents(imported, imported.nodes.values().all(is_plain));
    text += &report(imported, kept);
    if !imported.left.is_empty() {
        text += &comment(&format!("No counterpart:\n{}", imported.left.join("\n")));
    }
    text
}

/// `kept` is `None` in a dry run.
fn view(imported: &Imported, kept: Option<&[String]>, as_site_file: bool) -> View {
    let config = berth_job::site::write(&imported.config);
    let nodes = (imported.nodes.iter()).map(|(name, node)| json!({ "name": name, "rack": node.rack, "labels": node.labels, "hooks": node.hooks }));
    let settings = imported.settings.iter().map(|Setting { place, key, value, outcome, note, closes }| {
        let (outcome, _) = Outcome::ALL[*outcome as usize];
        json!({ "place": place, "key": key, "value": value, "outcome": outcome, "note": note, "closes": closes })
    });
    let text = match imported.commands().filter(|_| !as_site_file) {
        Some(commands) => script(imported, &commands, kept),
        None => format!(
            "{config}{}{}",
            agents(imported, true),
            report(imported, kept)
        ),
    };
    // A script that makes a queue of each entry must not open the idle partitions.
    let mut queues = imported.queue_changes();
    queues.retain(|name, _| !imported.idle_partitions.contains(*name));
    View {
        text: printable_lines(text.trim_end()) + "\n",
        value: json!({
            "queues": queues,
            "nodes": Vec::from_iter(nodes),
            "left": imported.left,
            "applied": kept.is_some(),
            "config": config,
            "settings": Vec::from_iter(settings),
            "kept": kept.unwrap_or_default(),
        }),
        names: queues.into_keys().map(str::to_owned).collect(),
    }
}
