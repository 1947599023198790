//! `berth doctor`: whether a cluster and its nodes are fit for jobs, and what to do if not.
//!
//! [`cluster`] judges what the masters know. [`jobs`] then runs real jobs, the first of which is `berth-agent doctor` on each node.

mod cluster;
mod jobs;

use std::process::Command;

use berth_api::diagnosis::{Diagnosis, Verdict};
use berth_types::hostlist;
use serde_json::{Value, json};

use crate::args::Doctor;
use crate::console::printable;
use crate::context::Context;
use crate::failure::{Failure, Outcome, exit};
use crate::local::daemons::AGENT;
use crate::process::find_program;
use crate::show::View;

/// So many nodes get jobs unless some are named.
const USUAL_NODES: usize = 32;
/// Most nodes that one list may name.
const MAX_NAMED: usize = 1_000;
/// Where findings belong that are no node's.
const CLUSTER: &str = "cluster";

/// Findings, each with its node.
type Findings = Vec<(String, Diagnosis)>;

fn at(place: &str, found: impl IntoIterator<Item = Diagnosis>) -> Findings {
    found
        .into_iter()
        .map(|one| (place.to_owned(), one))
        .collect()
}

/// The lines that an agent's doctor has printed.
fn parse(output: &[u8]) -> Vec<Diagnosis> {
    let lines = output.split(|byte| *byte == b'\n');
    lines
        .filter_map(|line| serde_json::from_slice(line).ok())
        .collect()
}

/// Exits with 1 if something is a fault.
pub(crate) async fn run(context: &Context, args: &Doctor) -> Outcome {
    if let Some(path) = &args.report {
        let report = ask_agent(&["--report"])?;
        std::fs::write(path, report).map_err(|e| Failure::file(path, e))?;
        let file = path.display().to_string();
        let sentence = format!("wrote the hardware report to {file}");
        (context.screen).say(&sentence, json!({ "file": file }), &file)?;
        return Ok(0);
    }
    let findings = match args.local {
        true => at("this machine", parse(&ask_agent(&[])?)),
        false => of_cluster(context, args).await?,
    };
    context.screen.print(&view(&findings))?;
    let is_unfit = findings
        .iter()
        .any(|(_, one)| one.verdict == Verdict::Fault);
    Ok(if is_unfit { exit::FAILED } else { 0 })
}

/// What `berth-agent doctor` prints on this machine.
fn ask_agent(options: &[&str]) -> Result<Vec<u8>, Failure> {
    let program = find_program(AGENT)?;
    let said = Command::new(&program).arg("doctor").args(options).output();
    let said = said.map_err(|e| Failure::file(&program, e))?;
    match said.status.success() {
        true => Ok(said.stdout),
        false => Err(Failure::local(
            format!(
                "{} doctor: {}",
                program.display(),
                String::from_utf8_lossy(&said.stderr).trim()
            ),
            "upgrade it to the version of `berth`",
        )),
    }
}

async fn of_cluster(context: &Context, args: &Doctor) -> Result<Findings, Failure> {
    let client = context.client()?;
    let status = client.status().await.inspect_err(|_| {
        crate::console::note("`berth doctor --local` looks at this machine without a cluster");
    })?;
    let mut findings = at(
        CLUSTER,
        cluster::of_masters(&client.masters().await?, &status.alarm),
    );
    let mut nodes = client.nodes().await?;
    let mut named = Vec::new();
    for text in &args.nodes {
        let names = hostlist::unfold(text, MAX_NAMED)
            .map_err(|why| Failure::usage(format!("`{text}`: {why}"), "such as n[1-3]"))?;
        named.extend(names);
    }
    if let Some(name) = named
        .iter()
        .find(|name| nodes.iter().all(|node| node.spec.name != **name))
    {
        return Err(Failure::usage(
            format!("no node is called `{name}`"),
            "`berth nodes` lists them",
        ));
    }
    nodes.retain(|node| named.is_empty() || named.contains(&node.spec.name));
    if nodes.is_empty() {
        let cure = "start berth-agent on one, and read its log";
        findings.extend(at(
            CLUSTER,
            [Diagnosis::new(
                "nodes",
                Verdict::Fault,
                "none has joined",
                cure,
            )],
        ));
    }
    for node in &nodes {
        findings.extend(at(&node.spec.name, cluster::of_node(node)));
    }
    nodes.retain(|node| cluster::takes_jobs(node) && cluster::of_only_pods(node).is_none());
    if named.is_empty() && nodes.len() > USUAL_NODES {
        let finding = format!("{} more nodes got no test job", nodes.len() - USUAL_NODES);
        findings.extend(at(
            CLUSTER,
            [Diagnosis::new(
                "jobs",
                Verdict::Untested,
                finding,
                "name those nodes as arguments of `berth doctor`",
            )],
        ));
        nodes.truncate(USUAL_NODES);
    }
    let trials = jobs::Trials {
        client: &client,
        user: context.user(),
        args,
    };
    findings.extend(trials.run(&nodes).await);
    Ok(findings)
}

/// What several nodes have alike stands once, and the worst comes last, where it is read.
fn view(findings: &Findings) -> View {
    let mut alike: Vec<(&Diagnosis, Vec<&str>)> = Vec::new();
    for (place, one) in findings {
        match alike.iter_mut().find(|(other, _)| *other == one) {
            Some((_, places)) => places.push(place),
            None => alike.push((one, vec![place])),
        }
    }
    alike.sort_by_key(|(one, _)| one.verdict);
    let mut text = String::new();
    for (one, places) in alike {
        let (verdict, places) = (one.verdict.name(), hostlist::fold(places));
        // The JSON keeps the check's released name.
        let check = one.check.replace("control groups", "cgroups");
        text += &printable(&format!("{verdict:9} {places}: {check}: {}", one.finding));
        if !one.cure.is_empty() {
            text += &format!("\n{:9} fix: {}", "", printable(&one.cure));
        }
        text.push('\n');
    }
    let value = |(place, one): &(String, Diagnosis)| json!({ "where": place, "check": one.check, "verdict": one.verdict, "finding": one.finding, "cure": one.cure });
    let faults = findings
        .iter()
        .filter(|(_, one)| one.verdict == Verdict::Fault);
    View {
        text,
        value: json!({ "findings": findings.iter().map(value).collect::<Vec<Value>>() }),
        names: faults.map(|(place, _)| place.clone()).collect(),
    }
}
