//! How the tasks of a step find each other for MPI. Each node serves its own, and `srun` carries what they bring to a fence.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};

use berth_proto::v1::{TaskPlan, from_tasks};
use berth_slurm::environment::Env;

use super::super::host::Host;
use super::tell;
use crate::pmi;
use crate::pmix::{self, library::Event, library::Server};

const LIBRARY: &str = "libpmix.so.2";

#[expect(clippy::large_enum_variant, reason = "a process has one")]
pub(super) enum Mpi {
    None,
    Pmi(Arc<pmi::Server>),
    Pmix {
        server: Server,
        fenced: Sender<Vec<u8>>,
        /// For the library's sockets and shared memory.
        _dir: tempfile::TempDir,
    },
}

impl Mpi {
    /// Many scripts say `--mpi=pmix` for programs that have no MPI, so a node without the library only warns.
    pub(super) fn start(host: &Host, plan: &TaskPlan) -> Self {
        match plan.mpi.as_str() {
            "pmi2" => Self::Pmi(Arc::new(pmi::Server::of_step(plan, |kind| tell(0, kind)))),
            "pmix" => serve_pmix(plan, &library(host, plan)).unwrap_or_else(|why| {
                host.warn(&[format!("PMIx is not served, so each rank of an MPI would run alone; PMIX_LIBRARY names the library: {why}")]);
                Self::None
            }),
            _ => Self::None,
        }
    }

    /// Tells a task how to reach the server. Returns a file that it must inherit.
    pub(super) fn join(&mut self, rank: u32, env: &mut Env) -> io::Result<Option<OwnedFd>> {
        match self {
            Self::None => Ok(None),
            Self::Pmix { server, .. } => server
                .register_rank(rank)
                .map(|more| env.extend(more))
                .map(|()| None)
                .map_err(io::Error::other),
            Self::Pmi(node) => {
                let (ours, theirs) = UnixStream::pair()?;
                rustix::io::fcntl_setfd(&theirs, rustix::io::FdFlags::empty())?;
                let told = [
                    ("PMI_FD", theirs.as_raw_fd().to_string()),
                    ("PMI_RANK", rank.to_string()),
                    ("PMI_SIZE", node.size.to_string()),
                    ("PMI_JOBID", node.name.clone()),
                ];
                env.extend(told.map(|(name, value)| (name.to_owned(), value)));
                let node = Arc::clone(node);
                std::thread::spawn(move || node.serve(rank, &ours));
                Ok(Some(theirs.into()))
            }
        }
    }

    /// All nodes are at the fence, and have brought this.
    pub(super) fn release(&self, data: &[u8]) {
        match self {
            Self::None => {}
            Self::Pmi(node) => node.release(data),
            Self::Pmix { fenced, .. } => _ = fenced.send(data.to_vec()),
        }
    }
}

/// The one that is named, or that of the Open MPI in `PATH`, or the system's.
fn library(host: &Host, plan: &TaskPlan) -> PathBuf {
    let env = if plan.in_image { &host.env } else { &plan.env };
    let dirs = env
        .get("PATH")
        .into_iter()
        .flat_map(|path| path.split(':'))
        .map(Path::new);
    let mut beside = dirs
        .filter_map(|dir| dir.join("ompi_info").canonicalize().ok())
        .filter_map(|info| Some(info.ancestors().nth(2)?.to_owned()))
        .flat_map(|root| ["lib", "lib64", "lib/openmpi"].map(|dir| root.join(dir).join(LIBRARY)));
    plan.env
        .get("PMIX_LIBRARY")
        .map(PathBuf::from)
        .or_else(|| beside.find(|file| file.exists()))
        .unwrap_or_else(|| LIBRARY.into())
}

fn serve_pmix(plan: &TaskPlan, library: &Path) -> Result<Mpi, String> {
    let dir = tempfile::Builder::new()
        .prefix("pmix")
        .tempdir()
        .map_err(|error| error.to_string())?;
    let (job, path) = (
        format!("berth.{}.{}", plan.job, plan.step),
        dir.path().to_string_lossy(),
    );
    let (events, happened) = channel();
    let server = Server::start(
        library.as_os_str(),
        &job,
        &pmix::settings(plan.node as usize, &path),
        events,
    )?;
    let mut ranks = vec![
        Vec::new();
        plan.nodes_by_rank
            .iter()
            .max()
            .map_or(0, |last| *last as usize + 1)
    ];
    (0..)
        .zip(&plan.nodes_by_rank)
        .for_each(|(rank, node)| ranks[*node as usize].push(rank));
    server.register_job(
        u16::try_from(plan.tasks.len()).unwrap_or(u16::MAX),
        &pmix::description(&job, &path, &ranks),
    )?;
    let (fenced, released) = channel();
    std::thread::spawn(move || {
        for event in happened {
            match event {
                Event::Aborted(code) => {
                    tell(0, from_tasks::Kind::Abort(code.unsigned_abs().max(1)))
                }
                Event::Fenced(data, fence) => {
                    tell(0, from_tasks::Kind::Fence(data.into()));
                    fence.release(released.recv().unwrap_or_default());
                }
                _ => {}
            }
        }
    });
    Ok(Mpi::Pmix {
        server,
        fenced,
        _dir: dir,
    })
}
