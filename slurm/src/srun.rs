//! `srun`: a step in the job that it is called in, or in one of its own.

use std::collections::BTreeSet;

use berth_client::attach::once_started;
use berth_client::{Client, Error};
use berth_slurm::commands::{OWN_JOB_VARIABLES, SRUN, SRUN_VARIABLES, STEP_VARIABLES};
use berth_slurm::environment::{self, Env};
use berth_slurm::options::Options;
use berth_slurm::step::{self, Part, Wish};
use berth_slurm::values::Named;
use berth_slurm::{Refusal, job, values, warnings};
use berth_types::{ErrorKind, HeldFor, Indices, JobId, JobView, StepExit, slurm_env};

use super::allocation::{self, Allocation};
use super::host::Host;
use super::relay::Step;
use super::scancel::{jobs_of, own_id};
use super::{Done, print, read, refuse};

/// Options that the programs after a `:` inherit.
const CARRIED_ON: &str = "error exact input output overlap quiet whole";
/// Options that apply to the whole step, whichever program has them.
const SHARED: &str = "disable-status immediate jobid kill-on-bad-exit label mpi quit-on-interrupt test-only time unbuffered wait";

/// Options and a command.
type Said = (Options, Vec<String>);

pub(super) async fn run(host: &Host, words: &[String]) -> Done {
    let said = components(words)?;
    let options = &said[0].0;
    if options.get("mpi") == Some("list") {
        return print("MPI plugin types are...\n\tnone\n\tpmix\n\tpmi2\n").map(|()| 0);
    }
    if said[0].1.is_empty() {
        return Err(Refusal::bare("srun: fatal: No command given to execute.").into());
    }
    super::tasks::epilog_timeout(&host.env)?;
    let inherited = host
        .variable("SLURM_JOB_ID")
        .or_else(|| host.variable("SLURM_JOBID"))
        .filter(|id| !id.is_empty());
    let exit = match options.get("jobid").map(str::to_owned).or(inherited) {
        Some(id) => in_job(host, &id, &said).await?,
        None => alone(host, said).await?,
    };
    Ok(u8::try_from(exit.shell_code()).unwrap_or(u8::MAX))
}

/// One without a command has that of the next.
fn components(words: &[String]) -> Done<Vec<Said>> {
    let (mut all, mut rest) = (Vec::<Said>::new(), words.to_vec());
    loop {
        let (options, mut command) = read(&SRUN, &rest)?;
        let end = command.iter().position(|word| word == ":");
        rest = end
            .map(|end| command.split_off(end).split_off(1))
            .unwrap_or_default();
        for (_, own) in all.iter_mut().filter(|(_, own)| own.is_empty()) {
            own.clone_from(&command);
        }
        let carried = all
            .last()
            .map(|(before, _)| before.only(CARRIED_ON))
            .unwrap_or_default();
        if let Some((first, _)) = all.first_mut() {
            *first = options.only(SHARED).then(first);
        }
        all.push((carried.then(&options), command));
        if end.is_none() {
            return Ok(all);
        }
    }
}

/// The options that variables stand for, beneath `said`.
fn of_variables(said: &Options, variable: &dyn Fn(&str) -> Option<String>) -> Options {
    let mut options = SRUN
        .of_variables("SLURM_", STEP_VARIABLES, variable)
        .then(&SRUN.of_variables("SRUN_", SRUN_VARIABLES, variable));
    if options.get("distribution") == Some("plane")
        && let Some(size) = variable("SLURM_DIST_PLANESIZE")
    {
        options = options.with("distribution", &format!("plane={size}"));
    }
    match (
        variable("SLURM_HOSTFILE"),
        variable("SLURM_ARBITRARY_NODELIST"),
    ) {
        _ if said.has("nodelist") || said.has("nodefile") => options,
        (Some(file), _) => options
            .with("nodefile", &file)
            .with("distribution", "arbitrary"),
        (None, Some(list)) => options.with("nodelist", &list),
        (None, None) => options,
    }
}

/// Excludes the job's nodes that lack the features of a step's `--constraint`.
async fn constrained(client: &Client, held: &Allocation, options: &Options) -> Done<Options> {
    let Some(features) = options.read("constraint", values::features)? else {
        return Ok(options.clone());
    };
    let (options, nodes) = (
        allocation::with_nodefile(options.clone())?,
        client.nodes().await?,
    );
    let lacking = nodes.iter().filter(|node| {
        held.names.contains(&node.spec.name)
            && !berth_types::layout::has_features(&*node.spec, &features)
    });
    let excluded = Vec::from_iter(
        lacking
            .map(|node| node.spec.name.as_str())
            .chain(options.get("exclude")),
    )
    .join(",");
    Ok(options.with("exclude", &excluded))
}

async fn in_job(host: &Host, id: &str, said: &[Said]) -> Done<StepExit> {
    let named = Named::of(id).ok_or_else(|| Refusal::invalid("jobid"))?;
    let client = host.client_in(own_id(host, &named))?;
    if host.variable("SLURM_JOB_ID").is_some() {
        crate::step::outage::outlast(&client);
    }
    let job = match meant(host, &client, &named).await {
        Err(error) if error.is_refusal(ErrorKind::NotFound) => {
            return refuse(format!(
                "Unable to confirm allocation for job {named}: Invalid job id specified"
            ));
        }
        job => once_started(&client, job?, None).await?,
    };
    if said[0].0.has("test-only") {
        return refuse("--test-only is for a job of its own, and this would be a step");
    }
    let held = Allocation::of(&client, job).await?;
    let is_inside = host.variable("SLURM_JOB_ID") == Some(held.job.id.to_string());
    let mut env = host.env.clone();
    if !is_inside {
        environment::leave_job(&mut env);
    }
    // What a caller has changed or removed is not inherited as an option, but tasks know their job all the same.
    let inherited = env.clone();
    let mut all = held.variables();
    all.append(&mut env);
    let mut said = said.to_vec();
    for (options, _) in &mut said {
        host.tell_options(std::slice::from_ref(options));
        // `mpirun` passes options of its own.
        if !options.has("external-launcher") {
            host.warn(&warnings::of_step(options));
        }
        *options = constrained(&client, &held, options).await?;
    }
    step(host, &client, &held, &said, (&inherited, all)).await
}

/// Under Slurm, an array's id is that of its last element.
async fn meant(host: &Host, client: &Client, named: &Named) -> Result<JobView, Error> {
    let ids = jobs_of(host, client, named).await?;
    let job = client.job(ids.last().copied().unwrap_or(named.job)).await?;
    match &job.spec.array {
        Some(array) => client.job(JobId(job.id.0 + u64::from(array.len()))).await,
        None => Ok(job),
    }
}

async fn alone(host: &Host, mut said: Vec<Said>) -> Done<StepExit> {
    let variable = |name: &str| host.variable(name);
    let inherited = SRUN.of_variables("SLURM_", OWN_JOB_VARIABLES, &variable);
    let all = said
        .iter()
        .map(|(own, _)| {
            allocation::with_nodefile(of_variables(own, &variable).then(&inherited).then(own))
        })
        .collect::<Done<Vec<_>>>()?;
    host.tell_options(&all);
    // Others may list the job; its arguments are for the step alone.
    let mut asked = job::ask(
        job::usual(),
        HeldFor::Step,
        &all,
        &said[0].1[..1],
        &host.caller()?,
    )?;
    asked.spec.starts.held |= all[0].has("test-only");
    let client = host.context.client()?;
    let submitted = allocation::submit(host, &client, asked, Vec::new()).await;
    let (id, caveats) = submitted
        .map_err(|error| allocation::refusal(error, "Unable to allocate resources", &all[0]))?;
    host.warn(&caveats);
    if all[0].has("test-only") {
        return super::sbatch::tell_test(host, &client, id)
            .await
            .map(|_| StepExit::default());
    }
    let held = allocation::granted(host, &client, id, &all[0]).await?;
    for (options, _) in said
        .iter_mut()
        .filter(|(options, _)| options.has("exclusive"))
    {
        *options = std::mem::take(options).with("whole", "");
        // It only selects the nodes, and the step sees all their GPUs.
        if options.has("gpus-per-socket") {
            *options = std::mem::take(options).with("gpus-per-socket", "0");
        }
    }
    // The time limit is the job's.
    said[0].0 = std::mem::take(&mut said[0].0).with("time", "0");
    let mut env = host.env.clone();
    env.append(&mut held.variables());
    let exit = step(host, &client, &held, &said, (&env.clone(), env)).await;
    if exit.is_err() {
        // With a client that gives up: the user may want to leave, and the job ends without this, too.
        held.finish(
            host,
            &host.context.client()?,
            StepExit {
                code: 1,
                ..StepExit::default()
            },
        )
        .await?;
    } else if let Ok(exit) = exit
        && client.has_waited()
    {
        // Masters that were restored from a backup may not know the step whose end ends the job.
        held.finish(host, &client, exit).await?;
    }
    exit
}

async fn step(
    host: &Host,
    client: &Client,
    held: &Allocation,
    said: &[Said],
    (inherited, mut env): (&Env, Env),
) -> Done<StepExit> {
    let (mut parts, mut used) = (Vec::new(), Vec::new());
    let is_shared = said.len() > 1 && held.components.len() == 1;
    for (index, (options, command)) in said.iter().enumerate() {
        if is_shared {
            let options = step::on_fewest_nodes(options, &held.components[0])?;
            parts.push(part(held, 0, &options, command, inherited)?);
            continue;
        }
        let groups = options.read("het-group", |text| text.parse::<Indices>().ok())?;
        for group in groups.map_or_else(
            || vec![index],
            |some| some.iter().map(|group| group as usize).collect(),
        ) {
            if used.contains(&group) {
                return Err(Refusal::bare(
                    "srun: fatal: Duplicate het groups in single srun not supported",
                )
                .into());
            }
            parts.push(part(held, group, options, command, inherited)?);
            used.push(group);
        }
    }
    let whole = parts[0]
        .options
        .only(&format!("{SHARED} {}", warnings::OF_WHOLE_STEP));
    tell_parts(host, held, &parts);
    // Ranks follow the components, in whatever order those are named.
    if !is_shared {
        parts.sort_by_key(|part| part.workers.iter().min().copied());
        used.sort_unstable();
        parts[0].options = parts[0].options.clone().then(&whole);
    }
    check_nodes(held, &parts)?;
    slurm_env::narrow(
        &mut env,
        held.job.id,
        &held.job.spec,
        (&held.components, &used),
    );
    let options = parts[0].options.clone();
    let mut env = environment::exported(options.get("export").unwrap_or_default(), &env);
    super::rlimits::propagate(&options, &mut env)?;
    let hook = |name| run_hook(name, &options, &said[0].1, &env);
    hook("prolog")?;
    let exit = Step::new(host, client, held, parts, env.clone())?
        .run()
        .await;
    hook("epilog")?;
    exit
}

/// Runs the program of `--prolog` or `--epilog`, if there is one.
fn run_hook(name: &str, options: &Options, args: &[String], env: &Env) -> Done<()> {
    let Some(file) = options.get(name).filter(|file| *file != "none") else {
        return Ok(());
    };
    let mut command = std::process::Command::new(file);
    command
        .args(args)
        .envs(env)
        .env("SLURM_SCRIPT_CONTEXT", format!("{name}_srun"));
    command
        .status()
        .map(drop)
        .or_else(|error| refuse(format!("cannot run the {name}: {error}")))
}

/// No two programs of a step share a node.
fn check_nodes(held: &Allocation, parts: &[Part]) -> Done<()> {
    let mut taken = BTreeSet::new();
    let mut pinned = parts.iter().flat_map(|part| &part.workers[..part.pinned]);
    if let Some(worker) = pinned.find(|worker| !taken.insert(**worker)) {
        return Err(step::overlap(&held.names[*worker as usize]).into());
    }
    match step::choose_all(parts, &BTreeSet::new()) {
        Some(_) => Ok(()),
        None => refuse(format!(
            "Allocation failure: the programs need nodes of their own, and job {} has too few",
            held.job.id
        )),
    }
}

fn tell_parts(host: &Host, held: &Allocation, parts: &[Part]) {
    let first = &parts[0].options;
    for part in parts {
        host.warn(&warnings::of_component(first, &part.options));
        if !part.options.has("quiet") {
            host.warn(&part.warnings);
        }
    }
    for component in held.components.iter().filter(|_| first.verbosity() > 0) {
        let (nodes, list, cpus) = (
            component.nodes(),
            component.host_list(),
            component.share.cpus,
        );
        host.info(&format!(
            "jobid {}: nodes({nodes}):`{list}', cpu counts: {cpus}(x{nodes})",
            held.job.id
        ));
    }
}

fn part(
    held: &Allocation,
    group: usize,
    said: &Options,
    command: &[String],
    env: &Env,
) -> Done<Part> {
    let Some(component) = held.components.get(group) else {
        return refuse(format!(
            "Attempt to run a job step with het group value of {group}, but the job allocation has maximum value of {}",
            held.components.len() - 1
        ));
    };
    let of_job = held.variables();
    let variable = |name: &str| match group > 0 && of_job.contains_key(name) {
        true => env.get(&format!("{name}_HET_GROUP_{group}")).cloned(),
        false => env
            .get(name)
            .or_else(|| env.get(&format!("{name}_HET_GROUP_{group}")))
            .cloned(),
    };
    let inherited = allocation::with_nodefile(of_variables(said, &variable))?;
    let wish = Wish {
        job: held.job.id,
        component,
        names: &held.names[component.first_rank as usize..][..component.hosts.len()],
        said: &allocation::with_nodefile(said.clone())?,
        inherited: &inherited,
    };
    Ok(wish.part(command.to_vec())?)
}
