//! A job's results, from its nodes to here. A file arrives whole or not at all, and replaces none unasked.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};

use berth_proto::{from_status, v1};
use berth_types::{Epoch, ErrorKind, JobId, JobState, JobView, NodeId};

use crate::client::Client;
use crate::error::Error;
use crate::lookup::is_hidden;
use crate::rerun::later_runs;

/// Begins the name of a directory with files that are on their way.
const STAGED: &str = ".berth-fetch-";

/// The files of one node that have arrived whole, in a new directory.
struct Received {
    staged: tempfile::TempDir,
    names: Vec<PathBuf>,
    /// Why these are not all.
    fault: Option<Error>,
}

impl Received {
    /// Takes out the files that are older than their job. They are as they were uploaded, and give way to what an attempt wrote.
    fn take_uploaded(&mut self, job: &JobView) -> Vec<PathBuf> {
        let is_uploaded = |name: &mut PathBuf| {
            let found = self.staged.path().join(name).metadata();
            found.is_ok_and(|found| found.mtime().unsigned_abs() <= job.submitted_ms / 1_000)
        };
        self.names.extract_if(.., is_uploaded).collect()
    }
}

/// What is fetched, and where to.
#[derive(Clone, Debug)]
pub struct Options {
    /// The directory; elements of an array get one each below it.
    pub to: PathBuf,
    /// The worker whose node is asked; all nodes without it.
    pub rank: Option<u32>,
    /// Files that are here with another content are replaced.
    pub force: bool,
}

/// What has arrived.
#[derive(Debug, Default)]
pub struct Fetched {
    /// Where the files lie now.
    pub files: BTreeSet<PathBuf>,
    /// Of all of them together.
    pub bytes: u64,
    /// How often something was [`Missed`].
    pub missed: usize,
    /// What there is to say of earlier attempts.
    pub notes: Vec<String>,
}

/// What was not fetched, while the rest was.
#[derive(Debug)]
pub enum Missed {
    /// An element of an array, such as `7_3`.
    Element(String, Error),
    /// Files of the node of this rank.
    Worker(u32, Error),
    /// A file that this rank has with another content than a rank before it.
    Differs(u32, PathBuf),
    /// A file that is here with another content.
    Exists(PathBuf),
}

/// A fetch that is under way.
struct Fetch<'a, F> {
    options: &'a Options,
    fetched: Fetched,
    on_missed: F,
    /// The array whose number the directories of elements have.
    array: Option<JobId>,
    /// Files of the job at hand that come last, by rank.
    uploaded: Vec<(u32, tempfile::TempDir, Vec<PathBuf>)>,
    /// Where files belong that have arrived, whether they could be put there or not.
    met: BTreeSet<PathBuf>,
}

/// Brings the files here that a job names in `download`.
pub async fn fetch(
    client: &Client,
    job: &JobView,
    options: &Options,
    on_missed: impl FnMut(Missed),
) -> Result<Fetched, Error> {
    let patterns = job
        .spec
        .setup
        .as_ref()
        .map(|setup| setup.download.join(", "))
        .unwrap_or_default();
    // Of another's job nothing is known here, and the master says so.
    if patterns.is_empty() && !is_hidden(job) {
        return Err(Error::invalid(
            format!("job {} names no files to bring back", job.id),
            "add download = [\"out/**\"] to its job file",
        ));
    }
    let mut fetch = Fetch {
        options,
        fetched: Fetched::default(),
        on_missed,
        array: (job.spec.array.as_ref().map(|_| job.id)).or(job.element.map(|of| of.array)),
        uploaded: Vec::new(),
        met: BTreeSet::new(),
    };
    match &job.spec.array {
        None => of_job(client, job, &options.to, &mut fetch).await?,
        Some(array) => {
            let later = match job.state {
                JobState::Completed => Vec::new(),
                _ => later_runs(client, job).await?,
            };
            for index in array.indices.iter() {
                let name = format!("{}_{index}", job.id);
                let element = async {
                    let element = newest_run(client, job, &later, index).await?;
                    of_job(client, &element, &options.to.join(&name), &mut fetch).await
                };
                if let Err(error) = element.await {
                    fetch.miss(Missed::Element(name, error));
                }
            }
        }
    }
    let fetched = fetch.fetched;
    if fetched.files.is_empty() && fetched.missed == 0 {
        return Err(Error::failed(
            format!("no file of job {} matches {patterns}", job.id),
            fetched
                .notes
                .first()
                .map_or("patterns start at its working directory", String::as_str),
        ));
    }
    Ok(fetched)
}

/// The element of the newest run that has completed it, or else of the newest that has started it.
async fn newest_run(
    client: &Client,
    array: &JobView,
    later: &[JobView],
    index: u32,
) -> Result<JobView, Error> {
    let id_in = |run: &JobView| {
        let position = run.spec.array.as_ref()?.indices.position(index)?;
        Some(JobId(run.id.0 + 1 + u64::from(position)))
    };
    let mut started = None;
    for id in later.iter().filter_map(id_in) {
        match client.job(id).await {
            Ok(job) if job.state == JobState::Completed => return Ok(job),
            Ok(job) if job.started_ms.is_some() => _ = started.get_or_insert(job),
            Err(error) if !error.is_refusal(ErrorKind::NotFound) => return Err(error),
            _ => {}
        }
    }
    match started {
        Some(job) => Ok(job),
        None => client.job(id_in(array).unwrap_or(array.id)).await,
    }
}

async fn of_job(
    client: &Client,
    job: &JobView,
    to: &Path,
    fetch: &mut Fetch<'_, impl FnMut(Missed)>,
) -> Result<(), Error> {
    let nodes: Vec<NodeId> = match (&job.attempt, job.past.last()) {
        (Some(attempt), _) => attempt
            .tasks
            .iter()
            .map(|task| task.placement.node)
            .collect(),
        (None, Some(past)) => past.nodes.clone(),
        (None, None) => {
            return Err(Error::failed(
                format!("job {} has not run", job.id),
                format!("`berth why {}` says why", job.id),
            ));
        }
    };
    fetch.uploaded.clear();
    let mut seen = BTreeSet::new();
    let ranks = ranks_to_ask(&nodes, fetch.options.rank, &mut seen);
    for &rank in &ranks {
        let mut received = match receive(client, (job.id, None, rank), to).await {
            Err(error) if ranks.len() > 1 => {
                fetch.miss(Missed::Worker(rank, error));
                continue;
            }
            received => received?,
        };
        match received.fault.take() {
            Some(error) if received.names.is_empty() && ranks.len() == 1 => return Err(error),
            Some(error) => {
                fetch.miss(Missed::Worker(rank, error));
            }
            None => {}
        }
        (received.names).retain(|name| !is_fetched_before(name, fetch.array));
        let uploaded = received.take_uploaded(job);
        for name in received.names {
            let (new, path) = (received.staged.path().join(&name), to.join(name));
            fetch
                .place(&new, &path, rank)
                .map_err(|e| Error::file(path, e))?;
        }
        fetch.uploaded.push((rank, received.staged, uploaded));
    }
    let earlier = of_earlier_attempts(client, job, (to, seen), fetch).await;
    fetch.place_uploaded(to).and(earlier)
}

/// One for each node that is not `seen` yet.
fn ranks_to_ask(nodes: &[NodeId], only: Option<u32>, seen: &mut BTreeSet<NodeId>) -> Vec<u32> {
    let ranks = (0..)
        .zip(nodes)
        .filter(|(rank, _)| only.is_none_or(|only| only == *rank));
    let ranks = Vec::from_iter(
        ranks
            .filter(|(_, node)| seen.insert(**node))
            .map(|(rank, _)| rank),
    );
    match only {
        // The master says that there is no such worker.
        Some(rank) if seen.is_empty() => vec![rank],
        _ => ranks,
    }
}

/// An upload is a directory of each node, so what a job wrote before it moved has stayed behind.
async fn of_earlier_attempts(
    client: &Client,
    job: &JobView,
    (to, mut seen): (&Path, BTreeSet<NodeId>),
    fetch: &mut Fetch<'_, impl FnMut(Missed)>,
) -> Result<(), Error> {
    let has_upload = job
        .spec
        .setup
        .as_ref()
        .is_some_and(|setup| setup.upload.is_some());
    for past in job.past.iter().rev().filter(|_| has_upload) {
        let of = format!("attempt {} of job {}", past.epoch, job.id);
        for rank in ranks_to_ask(&past.nodes, fetch.options.rank, &mut seen) {
            let (fault, received) =
                match receive(client, (job.id, Some(past.epoch), rank), to).await {
                    Ok(mut received) => (received.fault.take(), Some(received)),
                    Err(error) => (Some(error), None),
                };
            let notes = &mut fetch.fetched.notes;
            notes.extend(
                fault.map(|error| format!("what worker {rank} wrote in {of} is missing: {error}")),
            );
            let Some(mut received) = received else {
                continue;
            };
            let uploaded = received.take_uploaded(job);
            let Received { staged, names, .. } = received;
            let aside = to.join(format!("attempt-{}", past.epoch));
            let mut has_older = false;
            for name in names {
                let (new, mut path) = (staged.path().join(&name), to.join(&name));
                if fetch.fetched.files.contains(&path) && !are_equal(&new, &path)? {
                    (path, has_older) = (aside.join(name), true);
                }
                fetch
                    .place(&new, &path, rank)
                    .map_err(|e| Error::file(path, e))?;
            }
            fetch.uploaded.push((rank, staged, uploaded));
            let note = format!(
                "{} has the files of {of} that a later one wrote anew",
                aside.display()
            );
            if has_older && !fetch.fetched.notes.contains(&note) {
                fetch.fetched.notes.push(note);
            }
        }
    }
    Ok(())
}

/// True for a copy that a fetch has made in a working directory which the nodes share.
fn is_fetched_before(name: &Path, array: Option<JobId>) -> bool {
    let element = array.map(|array| format!("{array}_"));
    let dirs = name.parent().into_iter().flatten();
    dirs.filter_map(|dir| dir.to_str()).any(|dir| {
        let index = element.as_ref().and_then(|start| dir.strip_prefix(start));
        dir.starts_with(STAGED) || index.is_some_and(|index| index.parse::<u32>().is_ok())
    })
}

impl<F: FnMut(Missed)> Fetch<'_, F> {
    fn miss(&mut self, missed: Missed) {
        self.fetched.missed += 1;
        (self.on_missed)(missed);
    }

    fn place_uploaded(&mut self, to: &Path) -> Result<(), Error> {
        let written = std::mem::take(&mut self.met);
        for (rank, staged, names) in std::mem::take(&mut self.uploaded) {
            for name in names {
                let (new, path) = (staged.path().join(&name), to.join(name));
                if !written.contains(&path) {
                    (self.place(&new, &path, rank)).map_err(|e| Error::file(path, e))?;
                }
            }
        }
        Ok(())
    }

    fn place(&mut self, new: &Path, path: &Path, rank: u32) -> io::Result<()> {
        self.met.insert(path.to_owned());
        let (bytes, is_fetched) = (new.metadata()?.len(), self.fetched.files.contains(path));
        if !path.exists() || self.options.force && !is_fetched {
            path.parent().map_or(Ok(()), fs::create_dir_all)?;
            // A directory on the way may be a link to another disk.
            fs::rename(new, path).or_else(|_| fs::copy(new, path).map(drop))?;
        } else if !are_equal(new, path)? {
            self.miss(match is_fetched {
                true => Missed::Differs(rank, path.to_owned()),
                false => Missed::Exists(path.to_owned()),
            });
            return Ok(());
        }
        self.fetched.bytes += if self.fetched.files.insert(path.to_owned()) {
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

async fn receive(
    client: &Client,
    (job, epoch, rank): (JobId, Option<Epoch>, u32),
    to: &Path,
) -> Result<Received, Error> {
    let request = v1::LogsRequest {
        job: job.0,
        rank,
        attempt: epoch.map(|epoch| epoch.0),
        stream: v1::LogStream::Results.into(),
        ..v1::LogsRequest::default()
    };
    let mut chunks = client.logs(&request).await?;
    let staged = fs::create_dir_all(to)
        .and_then(|()| tempfile::TempDir::with_prefix_in(STAGED, to))
        .map_err(|e| Error::file(to, e))?;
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
    let fault = of_node.or(of_disk.map(|e| Error::file(to, e)));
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
