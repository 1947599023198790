//! Downloads a job's results from its nodes. Each file arrives whole or not at all, and replaces a local one only on
//! request.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};

use berth_api::rerun::later_runs;
use berth_proto::{from_status, v1};
use berth_types::{Epoch, ErrorKind, JobId, JobState, JobView, NodeId};

use crate::client::Client;
use crate::error::Error;
use crate::lookup::is_hidden;

/// The name prefix of the temporary directories into which files are downloaded.
const STAGING_PREFIX: &str = ".berth-fetch-";

/// The files received in full from one node, in a staging directory.
struct StagedFiles {
    rank: u32,
    staging: tempfile::TempDir,
    names: Vec<PathBuf>,
    /// The error that cut the transfer short.
    error: Option<Error>,
}

impl StagedFiles {
    /// Removes and returns the files that the job wrote. The rest predate it, so they are unchanged from the upload.
    fn take_written(&mut self, job: &JobView) -> Vec<PathBuf> {
        let is_written = |name: &mut PathBuf| match self.staging.path().join(name).metadata() {
            // The archive keeps modification times in whole seconds.
            Ok(metadata) => metadata.mtime().unsigned_abs() > job.submitted_ms / 1_000,
            Err(_) => true,
        };
        self.names.extract_if(.., is_written).collect()
    }
}

#[derive(Clone, Debug)]
pub struct FetchOptions {
    /// The destination directory. Each array element gets a subdirectory.
    pub dest: PathBuf,
    /// The worker whose node to fetch from; `None` for all nodes.
    pub rank: Option<u32>,
    /// Whether to overwrite local files whose content differs.
    pub force: bool,
}

#[derive(Debug, Default)]
pub struct FetchSummary {
    /// The local paths of the fetched files.
    pub files: BTreeSet<PathBuf>,
    /// The total size of `files`.
    pub bytes: u64,
    /// The number of misses that were reported.
    pub missed: usize,
    /// Messages for the user about earlier attempts.
    pub notes: Vec<String>,
}

/// A part of the results that could not be fetched. The fetch continues without it.
#[derive(Debug)]
pub enum FetchMiss {
    /// An element of an array, such as `7_3`.
    Element(String, Error),
    /// Files of the node of this rank.
    Worker(u32, Error),
    /// A file whose content on this rank differs from that on an earlier rank.
    Differs(u32, PathBuf),
    /// A file that already exists locally with different content.
    Exists(PathBuf),
}

struct FetchState<'a, F> {
    options: &'a FetchOptions,
    summary: FetchSummary,
    on_missed: F,
    /// The array whose id prefixes the directories of its elements.
    array: Option<JobId>,
    /// The current job's unchanged uploaded files. They are installed last, since written files take precedence.
    uploaded: Vec<StagedFiles>,
    /// The destinations of all received files, whether or not they could be installed.
    seen_paths: BTreeSet<PathBuf>,
}

/// Downloads the files that match a job's `download` patterns. `on_missed` receives each part that is skipped.
pub async fn fetch(
    client: &Client,
    job: &JobView,
    options: &FetchOptions,
    on_missed: impl FnMut(FetchMiss),
) -> Result<FetchSummary, Error> {
    let patterns = match &job.spec.setup {
        Some(setup) => setup.download.join(", "),
        None => String::new(),
    };
    // Another user's patterns are hidden, so leave the rejection to the master.
    if patterns.is_empty() && !is_hidden(job) {
        return Err(Error::invalid(
            format!("job {} names no files to bring back", job.id),
            "add download = [\"out/**\"] to its job file",
        ));
    }

    let mut fetch = FetchState {
        options,
        summary: FetchSummary::default(),
        on_missed,
        array: match &job.spec.array {
            Some(_) => Some(job.id),
            None => job.element.map(|element| element.array),
        },
        uploaded: Vec::new(),
        seen_paths: BTreeSet::new(),
    };
    match &job.spec.array {
        None => fetch_job(client, job, &options.dest, &mut fetch).await?,
        Some(array) => {
            // Elements that did not complete may have been resubmitted as new arrays.
            let later = match job.state {
                JobState::Completed => Vec::new(),
                _ => later_runs(client, job).await?,
            };
            for index in array.indices.iter() {
                let name = format!("{}_{index}", job.id);
                let element = async {
                    let element = newest_run(client, job, &later, index).await?;
                    fetch_job(client, &element, &options.dest.join(&name), &mut fetch).await
                };
                if let Err(error) = element.await {
                    fetch.record_miss(FetchMiss::Element(name, error));
                }
            }
        }
    }

    let summary = fetch.summary;
    if summary.files.is_empty() && summary.missed == 0 {
        let message = format!("no file of job {} matches {patterns}", job.id);
        let note = summary.notes.first();
        let hint = note.map_or("patterns start at its working directory", String::as_str);
        return Err(Error::failed(message, hint));
    }
    Ok(summary)
}

/// Returns an array's element from the newest of the `later` reruns that completed it, else from the newest that
/// started it, else from `array` itself.
async fn newest_run(
    client: &Client,
    array: &JobView,
    later: &[JobView],
    index: u32,
) -> Result<JobView, Error> {
    let id_in = |run: &JobView| {
        let position = run.spec.array.as_ref()?.indices.position(index)?;
        // The ids of the elements follow that of their array.
        Some(JobId(run.id.0 + 1 + u64::from(position)))
    };
    let mut started: Option<JobView> = None;
    for id in later.iter().filter_map(id_in) {
        match client.job(id).await {
            Ok(job) if job.state == JobState::Completed => return Ok(job),
            Ok(job) if job.started_ms.is_some() && started.is_none() => started = Some(job),
            Err(error) if !error.is_api_error(ErrorKind::NotFound) => return Err(error),
            _ => {}
        }
    }
    match started {
        Some(job) => Ok(job),
        None => client.job(id_in(array).unwrap_or(array.id)).await,
    }
}

/// Fetches the files of one job or array element: first those of its latest attempt, then those of earlier ones.
async fn fetch_job(
    client: &Client,
    job: &JobView,
    dest: &Path,
    fetch: &mut FetchState<'_, impl FnMut(FetchMiss)>,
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
    let ranks = ranks_to_fetch(&nodes, fetch.options.rank, &mut seen);
    for &rank in &ranks {
        // A node's failure is only a miss, unless it is the sole node and has sent nothing.
        let mut received = match receive(client, job.id, None, rank, dest).await {
            Err(error) if ranks.len() > 1 => {
                fetch.record_miss(FetchMiss::Worker(rank, error));
                continue;
            }
            received => received?,
        };
        match received.error.take() {
            Some(error) if received.names.is_empty() && ranks.len() == 1 => return Err(error),
            Some(error) => fetch.record_miss(FetchMiss::Worker(rank, error)),
            None => {}
        }
        received
            .names
            .retain(|name| !is_fetched_copy(name, fetch.array));
        for name in received.take_written(job) {
            fetch.install(&received, &name, &dest.join(&name))?;
        }
        fetch.uploaded.push(received);
    }

    // The uploaded files are installed even if an earlier attempt cannot be fetched.
    let earlier = fetch_earlier_attempts(client, job, dest, seen, fetch).await;
    fetch.install_uploaded(dest)?;
    earlier
}

/// Returns one rank for each node that is not `seen` yet, and adds those nodes to `seen`.
fn ranks_to_fetch(nodes: &[NodeId], only: Option<u32>, seen: &mut BTreeSet<NodeId>) -> Vec<u32> {
    let mut ranks = Vec::new();
    for (rank, node) in (0u32..).zip(nodes) {
        if only.is_none_or(|only| only == rank) && seen.insert(*node) {
            ranks.push(rank);
        }
    }
    match only {
        // Let the master report that there is no such worker.
        Some(rank) if seen.is_empty() => vec![rank],
        _ => ranks,
    }
}

/// Fetches from the nodes of earlier attempts. Each node has its own copy of an upload, so files that a job wrote
/// before it moved stay behind.
async fn fetch_earlier_attempts(
    client: &Client,
    job: &JobView,
    dest: &Path,
    mut seen: BTreeSet<NodeId>,
    fetch: &mut FetchState<'_, impl FnMut(FetchMiss)>,
) -> Result<(), Error> {
    let setup = job.spec.setup.as_ref();
    if setup.is_none_or(|setup| setup.upload.is_none()) {
        return Ok(());
    }
    for past in job.past.iter().rev() {
        let attempt = format!("attempt {} of job {}", past.epoch, job.id);
        for rank in ranks_to_fetch(&past.nodes, fetch.options.rank, &mut seen) {
            let missing_note =
                |error: Error| format!("what worker {rank} wrote in {attempt} is missing: {error}");
            let mut received = match receive(client, job.id, Some(past.epoch), rank, dest).await {
                Ok(received) => received,
                Err(error) => {
                    fetch.summary.notes.push(missing_note(error));
                    continue;
                }
            };
            if let Some(error) = received.error.take() {
                fetch.summary.notes.push(missing_note(error));
            }

            // An older version of a file that is already fetched goes into the attempt's own directory.
            let aside = dest.join(format!("attempt-{}", past.epoch));
            let mut has_older = false;
            for name in received.take_written(job) {
                let source = received.staging.path().join(&name);
                let mut path = dest.join(&name);
                if fetch.summary.files.contains(&path) && !files_are_equal(&source, &path)? {
                    path = aside.join(&name);
                    has_older = true;
                }
                fetch.install(&received, &name, &path)?;
            }
            fetch.uploaded.push(received);
            let note = format!(
                "{} has the files of {attempt} that a later one rewrote",
                aside.display()
            );
            if has_older && !fetch.summary.notes.contains(&note) {
                fetch.summary.notes.push(note);
            }
        }
    }
    Ok(())
}

/// True for a file that a fetch has created. A node sends those back if it shares the destination directory.
fn is_fetched_copy(name: &Path, array: Option<JobId>) -> bool {
    let element = array.map(|array| format!("{array}_"));
    let dirs = name.parent().into_iter().flatten();
    dirs.filter_map(|dir| dir.to_str()).any(|dir| {
        let index = element.as_ref().and_then(|prefix| dir.strip_prefix(prefix));
        dir.starts_with(STAGING_PREFIX) || index.is_some_and(|index| index.parse::<u32>().is_ok())
    })
}

impl<F: FnMut(FetchMiss)> FetchState<'_, F> {
    fn record_miss(&mut self, missed: FetchMiss) {
        self.summary.missed += 1;
        (self.on_missed)(missed);
    }

    /// Installs the unchanged uploaded files, except those that the job has rewritten on any node.
    fn install_uploaded(&mut self, dest: &Path) -> Result<(), Error> {
        let written = std::mem::take(&mut self.seen_paths);
        for staged in std::mem::take(&mut self.uploaded) {
            for name in &staged.names {
                let path = dest.join(name);
                if !written.contains(&path) {
                    self.install(&staged, name, &path)?;
                }
            }
        }
        Ok(())
    }

    /// Moves a staged file to `path`, or records a miss if a different file has to stay there.
    fn install(&mut self, staged: &StagedFiles, name: &Path, path: &Path) -> Result<(), Error> {
        self.move_file(&staged.staging.path().join(name), path, staged.rank)
            .map_err(|e| Error::file(path, e))
    }

    fn move_file(&mut self, source: &Path, path: &Path, rank: u32) -> io::Result<()> {
        self.seen_paths.insert(path.to_owned());
        let bytes = source.metadata()?.len();
        let is_fetched = self.summary.files.contains(path);
        if !path.exists() || (self.options.force && !is_fetched) {
            if let Some(dir) = path.parent() {
                fs::create_dir_all(dir)?;
            }
            // A directory on the way may be a link to another disk.
            fs::rename(source, path).or_else(|_| fs::copy(source, path).map(drop))?;
        } else if !files_are_equal(source, path)? {
            self.record_miss(if is_fetched {
                FetchMiss::Differs(rank, path.to_owned())
            } else {
                FetchMiss::Exists(path.to_owned())
            });
            return Ok(());
        }
        if !is_fetched {
            self.summary.files.insert(path.to_owned());
            self.summary.bytes += bytes;
        }
        Ok(())
    }
}

fn files_are_equal(left: &Path, right: &Path) -> io::Result<bool> {
    let mut left = BufReader::new(File::open(left)?);
    let mut right = BufReader::new(File::open(right)?);
    loop {
        let a = left.fill_buf()?;
        let b = right.fill_buf()?;
        let common = a.len().min(b.len());
        if common == 0 || a[..common] != b[..common] {
            return Ok(a == b);
        }
        left.consume(common);
        right.consume(common);
    }
}

/// Downloads a worker's archive of results, and unpacks it into a staging directory in `dest`.
async fn receive(
    client: &Client,
    job: JobId,
    epoch: Option<Epoch>,
    rank: u32,
    dest: &Path,
) -> Result<StagedFiles, Error> {
    let request = v1::LogsRequest {
        job: job.0,
        rank,
        attempt: epoch.map(|epoch| epoch.0),
        stream: v1::LogStream::Results.into(),
        ..v1::LogsRequest::default()
    };
    let mut chunks = client.logs(&request).await?;
    let staging = fs::create_dir_all(dest)
        .and_then(|()| tempfile::TempDir::with_prefix_in(STAGING_PREFIX, dest))
        .map_err(|e| Error::file(dest, e))?;

    let (mut reader, mut writer) = io::pipe()?;
    let dir = staging.path().to_owned();
    let unpacked = tokio::task::spawn_blocking(move || {
        let mut names = Vec::new();
        // Drain the stream, because the node's final status follows the end of the archive.
        let result = unpack(&mut reader, &dir, &mut names)
            .and_then(|()| io::copy(&mut reader, &mut io::sink()));
        (names, result.err())
    });
    let node_error = loop {
        let chunk = match chunks.message().await {
            Ok(Some(chunk)) => chunk,
            Ok(None) => break None,
            Err(status) => break Some(from_status(&status).into()),
        };
        if writer.write_all(&chunk.data).is_err() {
            // The unpacker has stopped, and its error is collected below.
            break None;
        }
    };
    drop(writer);
    let (names, disk_error) = unpacked.await.map_err(io::Error::other)?;
    let error = node_error.or(disk_error.map(|e| Error::file(dest, e)));
    Ok(StagedFiles {
        rank,
        staging,
        names,
        error,
    })
}

/// Extracts regular files below `dir` and outside `.git`, and ignores anything else that a node might send.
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
