//! Submission: from a job file or a command line to a job, and to its end if that is wanted.

use std::collections::BTreeMap;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use berth_client::Client;
use berth_client::follow::to_the_end;
use berth_client::lookup::{elements, find};
use berth_job::jobfile::{self, Document, Format, MAX_FILE_BYTES, Named, Planned, Submitter};
use berth_job::json::{full, spec_value};
use berth_job::summary::outcome_text;
use berth_proto::run as told;
use berth_types::{Dependency, JobId, JobSpec};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use uuid::Uuid;

use super::input::{Source, pass_on};
use super::list::exit_code;
use super::logs::Terminal;
use super::upload;
use crate::args::{Run, Submit, Validate};
use crate::console::note;
use crate::context::Context;
use crate::context::user_name;
use crate::failure::{Failure, Outcome, exit};
use crate::show::View;
use crate::show::time::rfc3339;
use crate::submitter::{LocalFiles, launchers};

/// The file's name that means standard input.
const STDIN: &str = "-";

/// `berth submit FILE`.
pub(crate) async fn submit(context: &Context, args: Submit) -> Outcome {
    let mut jobs = read_all_file(&args.file, &args.set, args.key)?;
    let here = current_dir()?;
    for job in &mut jobs {
        tell_directory(&mut job.spec, &here);
    }
    if args.dry_run {
        upload::show(jobs.iter().map(|job| &job.spec))?;
        return show_specs(context, &jobs);
    }
    if let Some(key) = args.key.filter(|k| k.get_version_num() != 7) {
        return Err(Failure::usage(
            format!("--key {key} is no UUIDv7"),
            "leave it out to have one made",
        ));
    }
    let client = context.client()?;
    upload::send(&client, jobs.iter_mut().map(|job| &mut job.spec), args.yes).await?;
    if jobs.len() > 1 {
        return workflow(context, &client, &args, jobs).await;
    }
    let Planned {
        mut spec, after, ..
    } = jobs.remove(0);
    resolve(&client, &mut spec, &after, &BTreeMap::new()).await?;
    // The same key for every try, so that a lost answer never makes two jobs.
    let (id, duplicate) = match args.key {
        Some(key) => client.submit(key, &spec).await?,
        None => client.submit_new(&spec).await?,
    };
    announce(context, &args, id, duplicate)?;
    if !args.parsable {
        if spec.starts.begin_ms > 0 && context.screen.for_people() {
            note(&format!(
                "it begins after {}",
                rfc3339(spec.starts.begin_ms)
            ));
        }
        warn_of_directory(context, &spec, &here, &directory_of(&args.file)?);
        warn_of_environment(context, &spec);
    }
    if !(args.wait || args.logs) {
        return Ok(0);
    }
    if args.logs && spec.array.is_some() {
        note(&format!(
            "`berth logs {id}_INDEX` shows what an element prints"
        ));
    }
    let logs = args.logs && spec.array.is_none();
    wait(context, &client, id, logs, None).await
}

/// Finds the jobs that come first by their names: those of the same file, or others of the cluster.
async fn resolve(
    client: &Client,
    spec: &mut JobSpec,
    after: &[Named],
    known: &BTreeMap<String, JobId>,
) -> Result<(), Failure> {
    for Named { name, when } in after {
        let job = match known.get(name) {
            Some(id) => *id,
            None => {
                let job = find(client, name).await?;
                // The start of a name is enough to look at a job, not to wait for one.
                if elements(name).is_none() && job.spec.name != *name {
                    return Err(Failure::Named {
                        what: format!("`after` names `{name}`, and there is no job of that name"),
                        hint: format!("job {} is called `{}`", job.id, job.spec.name),
                    });
                }
                job.id
            }
        };
        spec.starts.after.push(Dependency { job, when: *when });
    }
    Ok(())
}

/// Submits the jobs of one file, each behind those that it comes after. If one is refused, none stays.
async fn workflow(
    context: &Context,
    client: &Client,
    args: &Submit,
    jobs: Vec<Planned>,
) -> Outcome {
    if args.key.is_some() {
        let hint = "leave it out";
        return Err(Failure::usage("--key is for a single job", hint));
    }
    let stem = args.file.file_stem().and_then(|stem| stem.to_str());
    let name = format!(
        "{}-{}",
        stem.unwrap_or("jobs"),
        uuid::Uuid::now_v7().simple()
    );
    let mut ids: BTreeMap<String, JobId> = BTreeMap::new();
    let mut submitted: Vec<(String, JobId)> = Vec::new();
    for Planned {
        key,
        mut spec,
        after,
    } in jobs
    {
        spec.starts.workflow.clone_from(&name);
        let accepted = async {
            resolve(client, &mut spec, &after, &ids).await?;
            Ok::<_, Failure>(client.submit_new(&spec).await?.0)
        };
        match accepted.await {
            Ok(id) => {
                ids.insert(key.clone(), id);
                submitted.push((key, id));
            }
            Err(failure) => {
                for (_, id) in submitted.iter().rev() {
                    // What went wrong first says most.
                    let _ = client.cancel(*id, &context.user()).await;
                }
                note(&format!(
                    "job `{key}` of the file was refused, so none of its jobs runs"
                ));
                return Err(failure);
            }
        }
    }
    let told = |(key, id): &(String, JobId)| match args.parsable {
        true => id.to_string(),
        false => format!("Submitted job {id} ({key})"),
    };
    let lines: Vec<String> = submitted.iter().map(told).collect();
    let value = |(key, id): &(String, JobId)| json!({ "key": key, "id": id.to_string() });
    context.screen.print(&View {
        text: lines.join("\n") + "\n",
        value: json!({
            "workflow": name,
            "jobs": submitted.iter().map(value).collect::<Vec<Value>>(),
        }),
        names: submitted.iter().map(|(_, id)| id.to_string()).collect(),
    })?;
    let mut code = 0;
    if args.wait || args.logs {
        for (_, id) in &submitted {
            code = code.max(wait(context, client, *id, args.logs, None).await?);
        }
    }
    Ok(code)
}

/// The job that a command line means, and where it was called.
pub(crate) async fn of_command(client: &Client, args: Run) -> Result<(JobSpec, PathBuf), Failure> {
    let number = |text: &str| {
        text.parse::<f64>()
            .map_or_else(|_| Value::from(text), Value::from)
    };
    let mut document = json!({
        "command": args.command,
        "workers": args.workers.unwrap_or(1),
        "gpus": number(args.gpus.as_deref().unwrap_or("0")),
        "cpus": number(args.cpus.as_deref().unwrap_or("1")),
        "restart": { "max_restarts": 0 },
    });
    if let Some(name) = args.name {
        document["name"] = name.into();
    }
    let others = [
        ("launcher", args.launcher),
        ("memory", args.mem),
        ("time_limit", args.time),
        ("queue", args.queue),
        ("image", args.image),
        ("upload", args.upload),
    ];
    for (key, value) in others {
        if let Some(value) = value {
            document[key] = value.into();
        }
    }
    let program = args
        .command
        .first()
        .map(Path::new)
        .and_then(Path::file_name);
    let name = program.and_then(|n| n.to_str()).unwrap_or("run").to_owned();
    let directory = current_dir()?;
    let document = document.into();
    let source = "command line";
    let mut jobs = read_document(document, &args.set, source, (name, None), directory.clone())?;
    let Planned {
        mut spec, after, ..
    } = jobs.remove(0);
    resolve(client, &mut spec, &after, &BTreeMap::new()).await?;
    tell_where_called(&mut spec, &directory);
    upload::send(client, [&mut spec], args.yes).await?;
    Ok((spec, directory))
}

/// `berth run COMMAND` as a job of its own.
pub(crate) async fn run(context: &Context, args: Run) -> Outcome {
    let client = context.client()?;
    let (mut spec, _) = of_command(&client, args).await?;
    let input = Source::open().unwrap_or_else(|error| {
        note(&format!("standard input is not passed on: {error}"));
        None
    });
    if input.is_some() {
        spec.env.insert(told::INPUT.into(), "1".into());
    }
    let (id, _) = client.submit_new(&spec).await?;
    match spec.min_workers() {
        0 | 1 => note(&format!("job {id}")),
        workers => note(&format!(
            "job {id}: this is worker 0 of {workers}; `berth logs -f {id} --rank 1` shows the next"
        )),
    }
    match wait(context, &client, id, true, input.as_ref()).await {
        // As a program ends whose output nobody reads, such as in `berth run … | head -1`.
        Err(Failure::OutputClosed) => {
            client.cancel(id, &context.user()).await?;
            Err(Failure::OutputClosed)
        }
        other => other,
    }
}

/// Variables that name the virtual environment which is active here.
const VIRTUAL_ENVIRONMENTS: [&str; 2] = ["VIRTUAL_ENV", "CONDA_PREFIX"];

/// A command is to run as it would here, as far as its node can do that: in this directory, with the programs of the virtual
/// environment.
fn tell_where_called(spec: &mut JobSpec, directory: &Path) {
    tell_directory(spec, directory);
    if has_image(spec) {
        return;
    }
    for name in VIRTUAL_ENVIRONMENTS {
        if let Ok(value) = std::env::var(name) {
            spec.env.entry(name.into()).or_insert(value);
        }
    }
}

fn has_image(spec: &JobSpec) -> bool {
    spec.setup
        .as_ref()
        .is_some_and(|setup| setup.image.is_some())
}

/// Where a job starts that says nothing of it, if its node has that directory, and who may read the files that it makes.
fn tell_directory(spec: &mut JobSpec, directory: &Path) {
    // It cannot be read without setting it.
    let umask = rustix::process::umask(rustix::fs::Mode::RWXO);
    rustix::process::umask(umask);
    if umask.bits() != told::USUAL_UMASK {
        spec.env
            .entry(told::UMASK.into())
            .or_insert(format!("{:03o}", umask.bits()));
    }
    if let Some(directory) = directory.to_str()
        && spec.work_dir.is_empty()
    {
        spec.env.insert(told::DIRECTORY.into(), directory.into());
    }
}

/// A job file is the same whoever submits it, so it has to name a virtual environment itself. Says so if the job would run
/// another program than the one that is found here.
fn warn_of_environment(context: &Context, spec: &JobSpec) {
    let names = ["PATH", VIRTUAL_ENVIRONMENTS[0], VIRTUAL_ENVIRONMENTS[1]];
    // Conda's base is active for everybody who has Conda.
    let is_base = std::env::var("CONDA_DEFAULT_ENV").is_ok_and(|name| name == "base");
    if !context.screen.for_people()
        || has_image(spec)
        || names.iter().any(|name| spec.env.contains_key(*name))
    {
        return;
    }
    for name in VIRTUAL_ENVIRONMENTS {
        let Ok(dir) = std::env::var(name) else {
            continue;
        };
        let has = |program: &str| {
            !program.contains('/') && Path::new(&dir).join("bin").join(program).is_file()
        };
        let mut programs = spec.groups.iter().filter_map(|g| program(&g.command));
        if let Some(program) = programs.find(|program| has(program))
            && !(is_base && name == "CONDA_PREFIX")
        {
            note(&format!(
                "note: `{program}` is the node's own, not that of {dir}, which is active here: for that one add --set \
                 env.{name}={dir}, or put {name} into `env` of the job file"
            ));
            return;
        }
    }
}

/// The program that a command runs first, also if it is a line for a shell.
fn program(command: &[String]) -> Option<&str> {
    match command {
        [shell, flag, line] if shell.ends_with("sh") && flag == "-c" => {
            // Scripts of launchers begin with `# NAME: COMMAND`.
            let line = line.strip_prefix("# ").unwrap_or(line);
            line.split_whitespace()
                .next()
                .map(|word| word.trim_end_matches(':'))
        }
        command => command.first().map(String::as_str),
    }
}

/// A job starts where it was submitted, and its files may lie beside its job file.
fn warn_of_directory(context: &Context, spec: &JobSpec, here: &Path, directory: &Path) {
    let has_own = !spec.work_dir.is_empty() || upload::of(spec).is_some();
    if !context.screen.for_people() || has_own || here == directory {
        return;
    }
    if let Some(file) = missed_file(spec, directory)
        && missed_file(spec, here).is_none()
    {
        note(&format!(
            "note: it starts in {}, and `{file}` lies beside the job file: add --set work_dir={}, or `work_dir = \".\"` to the \
             job file",
            here.display(),
            directory.display()
        ));
    }
}

/// A file that a command names, and that lies in this directory.
fn missed_file<'a>(spec: &'a JobSpec, directory: &Path) -> Option<&'a str> {
    let commands = spec.groups.iter().flat_map(|group| &group.command);
    let mut words = commands.flat_map(|argument| argument.split_whitespace());
    words.find(|word| !word.starts_with('/') && directory.join(word).is_file())
}

/// `berth validate FILE`.
pub(crate) fn validate(context: &Context, args: &Validate) -> Outcome {
    let jobs = read_all_file(&args.file, &args.set, None)?;
    let file = args.file.display().to_string();
    let names: Vec<&str> = jobs.iter().map(|job| job.spec.name.as_str()).collect();
    let (sentence, value) = match jobs.as_slice() {
        [job] => (
            format!("{file} is sound: {}", workers(&job.spec)),
            json!({ "file": file, "sound": true, "spec": spec_value(&job.spec) }),
        ),
        jobs => {
            let specs: Vec<Value> = jobs.iter().map(|job| spec_value(&job.spec)).collect();
            (
                format!("{file} is sound: {} jobs, {}", jobs.len(), names.join(", ")),
                json!({ "file": file, "sound": true, "jobs": specs }),
            )
        }
    };
    context.screen.say(&sentence, value, &names.join(" "))?;
    Ok(0)
}

fn workers(spec: &JobSpec) -> String {
    let most: u64 = spec.groups.iter().map(|g| u64::from(g.max_workers)).sum();
    match u64::from(spec.min_workers()) {
        1 if most == 1 => "1 worker".into(),
        least if least == most => format!("{least} workers"),
        least => format!("{least} to {most} workers"),
    }
}

fn show_specs(context: &Context, jobs: &[Planned]) -> Outcome {
    let mut values: Vec<Value> = jobs.iter().map(|job| spec_value(&job.spec)).collect();
    let value = match values.len() {
        1 => values.remove(0),
        _ => json!({ "jobs": values }),
    };
    let text = berth_job::yaml::to_string(&value);
    let sentence = format!("would submit:\n{}", text.trim_end());
    let names: Vec<&str> = jobs.iter().map(|job| job.spec.name.as_str()).collect();
    context.screen.say(&sentence, value, &names.join(" "))?;
    Ok(0)
}

fn announce(context: &Context, args: &Submit, id: JobId, duplicate: bool) -> Result<(), Failure> {
    if args.parsable {
        return context.screen.say(
            &id.to_string(),
            json!({ "id": id.to_string() }),
            &id.to_string(),
        );
    }
    if args.wait || args.logs {
        // Standard output is for the job's own, or for the answer at its end.
        note(&format!("Submitted job {id}"));
        return Ok(());
    }
    let again = if duplicate {
        " before, under the same key"
    } else {
        ""
    };
    let value = json!({ "id": id.to_string(), "duplicate": duplicate });
    context.screen.say(
        &format!("Submitted job {id}{again}"),
        value,
        &id.to_string(),
    )
}

/// Waits for the job's end and returns its code. Ctrl-C ends the waiting, not the job.
async fn wait(
    context: &Context,
    client: &Client,
    id: JobId,
    logs: bool,
    input: Option<&Source>,
) -> Outcome {
    let passing_on = async {
        match input {
            Some(source) => pass_on(client, id, source).await,
            None => std::future::pending().await,
        }
    };
    let mut terminal = Terminal::default();
    let job = tokio::select! {
        job = to_the_end(client, id, logs.then_some(&mut terminal)) => job?,
        never = passing_on => match never {},
        _ = tokio::signal::ctrl_c() => {
            note(&format!("job {id} goes on; `berth cancel {id}` ends it, `berth logs -f {id}` shows it"));
            return Ok(exit::INTERRUPTED);
        }
    };
    let code = exit_code(&job);
    let outcome = job.outcome.as_ref().map(outcome_text).unwrap_or_default();
    if !context.screen.for_people() && !logs {
        context.screen.say("", full(&job), &id.to_string())?;
    } else if code != 0 || !logs {
        note(&format!("Job {id}: {outcome}"));
        if !job.reason_text.is_empty() && code != 0 {
            note(&format!("reason: {}", job.reason_text));
        }
    }
    Ok(code)
}

fn current_dir() -> Result<PathBuf, Failure> {
    std::env::current_dir().map_err(|e| Failure::file(".", e))
}

/// What relative paths of a job file start from.
fn directory_of(path: &Path) -> Result<PathBuf, Failure> {
    match path.parent() {
        Some(parent) if path != Path::new(STDIN) => {
            let parent = if parent.as_os_str().is_empty() {
                Path::new(".")
            } else {
                parent
            };
            parent.canonicalize().map_err(|e| Failure::file(parent, e))
        }
        _ => current_dir(),
    }
}

/// Reads a job file with a single job, with `--set` applied.
pub(crate) fn read_file(path: &Path, set: &[String]) -> Result<JobSpec, Failure> {
    let mut jobs = read_all_file(path, set, None)?;
    match jobs.len() {
        1 => Ok(jobs.remove(0).spec),
        several => Err(Failure::usage(
            format!("{} has {several} jobs", path.display()),
            "give a file with one",
        )),
    }
}

/// Reads a job file, with `--set` applied.
fn read_all_file(path: &Path, set: &[String], key: Option<Uuid>) -> Result<Vec<Planned>, Failure> {
    let from_stdin = path == Path::new(STDIN);
    let bytes = if from_stdin {
        read_limited(std::io::stdin().lock()).map_err(|e| Failure::file(path, e))?
    } else {
        let file = std::fs::File::open(path).map_err(|e| Failure::file(path, e))?;
        read_limited(file).map_err(|e| Failure::file(path, e))?
    };
    let name = if from_stdin {
        "standard input".into()
    } else {
        path.display().to_string()
    };
    let with_name = |faults| Failure::JobFile {
        file: name.clone(),
        faults,
    };
    let format = match Format::of(path) {
        Some(format) => format,
        None if from_stdin => Format::guess(&bytes),
        None if bytes.starts_with(b"#!") => {
            return Err(Failure::usage(
                format!("{name} is a script, and no job file"),
                "`berth run FILE` runs it; docs/jobs/slurm.md shows what its #SBATCH lines are called in a job file",
            ));
        }
        None => {
            return Err(Failure::usage(
                format!("{name}: neither .toml nor .yaml"),
                "name it so, or give it as standard input: `berth submit - < FILE`",
            ));
        }
    };
    let document = jobfile::parse(&bytes, format).map_err(with_name)?;
    let directory = directory_of(path)?;
    let stem = path
        .file_stem()
        .and_then(|s| s.to_str())
        .filter(|_| !from_stdin);
    let job_name = stem.unwrap_or("job").to_owned();
    read_document(document, set, &name, (job_name, key), directory)
}

/// One byte more than is allowed, so that a file that is too long is noticed.
fn read_limited(input: impl Read) -> std::io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    input
        .take(MAX_FILE_BYTES as u64 + 1)
        .read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Whoever submits the same again under the same key has to come to the same.
fn secret(key: Option<Uuid>) -> String {
    let key = key.unwrap_or_else(Uuid::now_v7);
    let hash = Sha256::digest(key.as_bytes());
    hash.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn read_document(
    mut document: Document,
    set: &[String],
    file: &str,
    (job_name, key): (String, Option<Uuid>),
    directory: PathBuf,
) -> Result<Vec<Planned>, Failure> {
    let wrong = |faults| Failure::JobFile {
        file: file.to_owned(),
        faults,
    };
    let mut faults = Vec::new();
    for assignment in set {
        faults.extend(jobfile::set(&mut document, assignment).err());
    }
    if !faults.is_empty() {
        return Err(wrong(faults));
    }
    let submitter = Submitter {
        user: user_name(),
        job_name,
        directory,
        now: SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default(),
        variable: &|name| std::env::var(name).ok(),
        secret: secret(key),
        launchers: launchers(),
        files: &LocalFiles,
    };
    jobfile::read_all(&document, &submitter).map_err(wrong)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_read_with_its_name_and_directory() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("night.toml");
        std::fs::write(&path, "command = \"true\"\nwork_dir = \"data\"").unwrap();
        let spec = read_file(&path, &["workers=3".into()]).unwrap();
        assert_eq!((spec.name.as_str(), spec.min_workers()), ("night", 3));
        let directory = dir.path().canonicalize().unwrap().join("data");
        assert_eq!(Path::new(&spec.work_dir), directory);
    }

    #[test]
    fn a_script_beside_the_job_file_is_missed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("job.toml");
        std::fs::write(dir.path().join("train.py"), "").unwrap();
        for (command, missed) in [
            ("[\"python3\", \"train.py\"]", Some("train.py")),
            ("\"cd x && python3 ./train.py --fast\"", Some("./train.py")),
            ("[\"python3\", \"other.py\", \".\"]", None),
        ] {
            std::fs::write(&path, format!("command = {command}")).unwrap();
            let spec = read_file(&path, &[]).unwrap();
            let directory = directory_of(&path).unwrap();
            assert_eq!(missed_file(&spec, &directory), missed, "{command}");
        }
    }

    #[test]
    fn unknown_extensions_and_missing_files_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("job.txt");
        let missing = read_file(&path, &[]).unwrap_err();
        assert!(matches!(missing, Failure::File { .. }));
        std::fs::write(&path, "").unwrap();
        assert_eq!(read_file(&path, &[]).unwrap_err().exit_code(), exit::USAGE);
    }
}
