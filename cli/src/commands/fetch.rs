//! `berth fetch`: a job's results, from its nodes to here. A file arrives whole or not at all, and replaces none unasked.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Write};
use std::path::{Component, Path, PathBuf};

use berth_proto::{from_status, v1};
use berth_types::{JobId, JobView, NodeId};
use serde_json::json;

use super::jobs::{find, is_hidden};
use super::{Context, Outcome, note};
use crate::args::Fetch;
use crate::client::Client;
use crate::failure::Failure;
use crate::show::time::bytes;

/// Begins the name of a directory with files that are on their way.
const STAGED: &str = ".berth-fetch-";

/// The files of one node that have arrived whole, in a new directory.
struct Received {
    staged: tempfile::TempDir,
    names: Vec<PathBuf>,
    /// Why these are not all.
    fault: Option<Failure>,
}

#[derive(Default)]
struct Fetched {
    files: BTreeSet<PathBuf>,
    bytes: u64,
    /// Files that were left as they are, and nodes that gave nothing.
    missed: usize,
}

pub(super) async fn run(context: &Context, args: &Fetch) -> Outcome {
    let client = context.client()?;
    let job = find(&client, &args.id).await?;
    let patterns = job
        .spec
        .setup
        .as_ref()
        .map(|setup| setup.download.join(", "))
        .unwrap_or_default();
    // Of another's job nothing is known here, and the master says so.
    if patterns.is_empty() && !is_hidden(&job) {
        return Err(Failure::usage(
            format!("job {} names no files to bring back", job.id),
            "add download = [\"out/**\"] to its job file",
        ));
    }
    let mut fetched = Fetched::default();
    match &job.spec.array {
        None => of_job(&client, &job, &args.to, args, &mut fetched).await?,
        Some(array) => {
            for (id, index) in (job.id.0 + 1..).zip(array.indices.iter()) {
                let name = format!("{}_{index}", job.id);
                let element = async {
                    of_job(
                        &client,
                        &client.job(JobId(id)).await?,
                        &args.to.join(&name),
                        args,
                        &mut fetched,
                    )
                    .await
                };
                if let Err(failure) = element.await {
                    note(&format!("{name}: {failure}"));
                    fetched.missed += 1;
                }
            }
        }
    }
    if fetched.files.is_empty() && fetched.missed == 0 {
        return Err(Failure::local(
            format!("no file of job {} matches {patterns}", job.id),
            "patterns start at its working directory",
        ));
    }
    report(context, args, &fetched)
}

fn report(context: &Context, args: &Fetch, fetched: &Fetched) -> Outcome {
    let files: Vec<String> = fetched
        .files
        .iter()
        .map(|file| file.display().to_string())
        .collect();
    let noun = if files.len() == 1 { "file" } else { "files" };
    let text = format!(
        "{} {noun}, {}, in {}",
        files.len(),
        bytes(fetched.bytes),
        args.to.display()
    );
    context.screen.say(
        &text,
        json!({ "files": files, "bytes": fetched.bytes }),
        &files.join(" "),
    )?;
    match fetched.missed {
        0 => Ok(0),
        _ => Err(Failure::local(
            "not everything was fetched",
            "the lines above say what, and why",
        )),
    }
}

async fn of_job(
    client: &Client,
    job: &JobView,
    to: &Path,
    args: &Fetch,
    fetched: &mut Fetched,
) -> Result<(), Failure> {
    let nodes: Vec<NodeId> = match (&job.attempt, job.past.last()) {
        (Some(attempt), _) => attempt
            .tasks
            .iter()
            .map(|task| task.placement.node)
            .collect(),
        (None, Some(past)) => past.nodes.clone(),
        (None, None) => {
            return Err(Failure::local(
                format!("job {} has not run", job.id),
                format!("`berth why {}` says why", job.id),
            ));
        }
    };
    let mut seen = BTreeSet::new();
    let firsts = (0..)
        .zip(nodes)
        .filter(|(_, node)| seen.insert(*node))
        .map(|(rank, _)| rank);
    let ranks = args
        .rank
        .map_or_else(|| firsts.collect(), |rank| vec![rank]);
    for &rank in &ranks {
        let Received {
            staged,
            names,
            fault,
        } = match receive(client, job.id, rank, to).await {
            Err(failure) if ranks.len() > 1 => {
                note(&format!("worker {rank}: {failure}"));
                fetched.missed += 1;
                continue;
            }
            received => received?,
        };
        match fault {
            Some(failure) if names.is_empty() && ranks.len() == 1 => return Err(failure),
            Some(failure) => {
                note(&format!("worker {rank}: {failure}"));
                fetched.missed += 1;
            }
            None => {}
        }
        for name in names
            .into_iter()
            .filter(|name| !is_fetched_before(name, job))
        {
            let (new, path) = (staged.path().join(&name), to.join(name));
            fetched
                .place(&new, &path, rank, args.force)
                .map_err(|e| Failure::file(path, e))?;
        }
    }
    Ok(())
}

/// True for a copy that this command has made in a working directory which the nodes share.
fn is_fetched_before(name: &Path, job: &JobView) -> bool {
    let element = job.element.as_ref().map(|of| format!("{}_", of.array));
    let dirs = name.parent().into_iter().flatten();
    dirs.filter_map(|dir| dir.to_str()).any(|dir| {
        let index = element.as_ref().and_then(|start| dir.strip_prefix(start));
        dir.starts_with(STAGED) || index.is_some_and(|index| index.parse::<u32>().is_ok())
    })
}

impl Fetched {
    fn place(&mut self, new: &Path, path: &Path, rank: u32, force: bool) -> io::Result<()> {
        let (bytes, is_fetched) = (new.metadata()?.len(), self.files.contains(path));
        if !path.exists() || force && !is_fetched {
            path.parent().map_or(Ok(()), fs::create_dir_all)?;
            // A directory on the way may be a link to another disk.
            fs::rename(new, path).or_else(|_| fs::copy(new, path).map(drop))?;
        } else if !are_equal(new, path)? {
            self.missed += 1;
            note(&match is_fetched {
                true => format!(
                    "worker {rank} has another {}: fetch it with --rank {rank} --to DIRECTORY",
                    path.display()
                ),
                false => format!(
                    "{} is here with another content: add --force, or --to DIRECTORY",
                    path.display()
                ),
            });
            return Ok(());
        }
        self.bytes += if self.files.insert(path.to_owned()) {
            bytes
        } else {
            0
        };
        Ok(())
    }
}

fn are_equal(one: &Path, other: &Path) -> io::Result<bool> {
    let (mut one, mut other) = (
        BufReader::new(File::open(one)?),
        BufReader::new(File::open(other)?),
    );
    loop {
        let (a, b) = (one.fill_buf()?, other.fill_buf()?);
        let both = a.len().min(b.len());
        if both == 0 || a[..both] != b[..both] {
            return Ok(a == b);
        }
        one.consume(both);
        other.consume(both);
    }
}

async fn receive(client: &Client, job: JobId, rank: u32, to: &Path) -> Result<Received, Failure> {
    let request = v1::LogsRequest {
        job: job.0,
        rank,
        stream: v1::LogStream::Results.into(),
        ..v1::LogsRequest::default()
    };
    let mut chunks = client.logs(&request).await?;
    let staged = fs::create_dir_all(to)
        .and_then(|()| tempfile::TempDir::with_prefix_in(STAGED, to))
        .map_err(|e| Failure::file(to, e))?;
    let ((mut reader, mut writer), dir) = (io::pipe()?, staged.path().to_owned());
    let unpacked = tokio::task::spawn_blocking(move || {
        let mut names = Vec::new();
        // The node's last word comes behind the archive's end.
        let done = unpack(&mut reader, &dir, &mut names)
            .and_then(|()| io::copy(&mut reader, &mut io::sink()));
        (names, done.err())
    });
    let of_node = loop {
        match chunks.message().await {
            Ok(Some(chunk)) if writer.write_all(&chunk.data).is_ok() => {}
            Ok(_) => break None,
            Err(status) => break Some(from_status(&status).into()),
        }
    };
    drop(writer);
    let (names, of_disk) = unpacked.await.map_err(io::Error::other)?;
    let fault = of_node.or(of_disk.map(|e| Failure::file(to, e)));
    Ok(Received {
        staged,
        names,
        fault,
    })
}

/// Regular files below the directory, and nothing else that a node might send.
fn unpack(archive: impl io::Read, dir: &Path, names: &mut Vec<PathBuf>) -> io::Result<()> {
    for entry in tar::Archive::new(archive).entries()? {
        let mut entry = entry?;
        let name = entry.path()?.into_owned();
        let is_below = name
            .components()
            .all(|part| matches!(part, Component::Normal(part) if part != ".git"));
        if is_below && entry.header().entry_type().is_file() && entry.unpack_in(dir)? {
            names.push(name);
        }
    }
    Ok(())
}
