//! `berth pmix`: starts the ranks of Open MPI on one worker, and is their PMIx server, as `slurmstepd` is under `srun --mpi=pmix`.
//!
//! The library speaks to the ranks. What is left for this program: say where each rank runs, and carry the ranks' addresses between
//! the workers whenever all of them wait at a fence.

mod workers;

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::TcpListener;
use std::ops::Range;
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, Stdio};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

use berth_frontend::pmix::library::{self, Event, Server};
use berth_frontend::pmix::{description, settings};

use super::pmi::variable;
use crate::args::Pmix;
use crate::console::note;
use crate::failure::{Failure, Outcome, exit};
use workers::Workers;

/// Runs until the ranks of this worker have ended, or one of them has failed.
pub(crate) fn run(args: &Pmix) -> Outcome {
    let (worker, dir): (u32, String) = (variable("RANK")?, variable("BERTH_TASK_DIR")?);
    let job = format!("berth.{}", variable::<u64>("BERTH_JOB_ID")?);
    let failed = |why: String| {
        let hint =
            "the job needs an MPI with PMIx 4 or newer; `env.PMIX_LIBRARY` names its libpmix.so";
        Failure::local(format!("cannot start the PMIx server: {why}"), hint)
    };
    let (events, happened) = channel();
    let server = Server::start(
        &args.library,
        &job,
        &settings(worker as usize, &dir),
        events.clone(),
    )
    .map_err(failed)?;
    let workers = meet(worker)?;
    let counts = workers.gather(args.processes.to_be_bytes().into());
    let ranks = ranks_of(&counts.map_err(lost)?);
    let (own, size) = (ranks[worker as usize].clone(), size_of(&ranks));
    let listed = Vec::from_iter(ranks.iter().cloned().map(Vec::from_iter));
    server
        .register_job(args.processes, &description(&job, &dir, &listed))
        .map_err(failed)?;
    for rank in own.clone() {
        let mut command = Command::new(&args.command[0]);
        command.args(&args.command[1..]);
        command.envs(server.register_rank(rank).map_err(failed)?);
        command.envs(place(rank, &own, size).map(|(name, value)| (name, value.to_string())));
        if rank != own.start {
            command.stdin(Stdio::null());
        }
        if let Err(error) = start(&mut command, rank, events.clone()) {
            note(&format!(
                "cannot run {}: {error}",
                args.command[0].display()
            ));
            // As a shell.
            return Ok(exit::NOT_STARTED + u8::from(error.kind() == ErrorKind::NotFound));
        }
    }
    // The agent asks the ranks itself, and they need their server while they save.
    library::ignore_sigterm();
    serve(&happened, &workers, own.len())
}

fn meet(worker: u32) -> Result<Workers, Failure> {
    let (host, port): (String, u16) = (variable("MASTER_ADDR")?, variable("MASTER_PORT")?);
    let (count, key): (u32, String) = (variable("WORLD_SIZE")?, variable("BERTH_PMIX_KEY")?);
    let met = match worker {
        0 => TcpListener::bind((&*host, port)).and_then(|port| Workers::meet(port, count, &key)),
        _ => Workers::join((&host, port), worker, &key),
    };
    met.map_err(|e| {
        Failure::local(
            format!("the workers' rendezvous failed at {host}:{port}: {e}"),
            "",
        )
    })
}

fn lost(error: std::io::Error) -> Failure {
    // The job's exit code is that of the first task to fail.
    std::thread::sleep(Duration::from_secs(1));
    let what = format!("another worker has ended while the ranks here wait for it: {error}");
    Failure::local(what, "`berth logs --rank` shows its output")
}

/// The ranks of each worker, from how many each has.
fn ranks_of(counts: &[u8]) -> Vec<Range<u32>> {
    let mut next = 0;
    let range = |count: &[u8; 2]| {
        let start = next;
        next += u32::from(u16::from_be_bytes(*count));
        start..next
    };
    counts.as_chunks().0.iter().map(range).collect()
}

fn size_of(ranks: &[Range<u32>]) -> u32 {
    ranks.last().map_or(0, |last| last.end)
}

/// What PyTorch reads, and what programs are used to from `mpirun`.
fn place(rank: u32, own: &Range<u32>, size: u32) -> [(&'static str, u32); 8] {
    let (local, local_size) = (rank - own.start, own.end - own.start);
    [
        ("RANK", rank),
        ("WORLD_SIZE", size),
        ("LOCAL_RANK", local),
        ("LOCAL_WORLD_SIZE", local_size),
        ("OMPI_COMM_WORLD_RANK", rank),
        ("OMPI_COMM_WORLD_SIZE", size),
        ("OMPI_COMM_WORLD_LOCAL_RANK", local),
        ("OMPI_COMM_WORLD_LOCAL_SIZE", local_size),
    ]
}

fn start(command: &mut Command, rank: u32, events: Sender<Event>) -> std::io::Result<()> {
    let mut child = command.spawn()?;
    std::thread::spawn(move || {
        let status = child.wait().ok();
        let code = status.and_then(|status| status.code().or(status.signal().map(|n| 128 + n)));
        events.send(Event::Exited(
            rank,
            code.map_or(exit::FAILED, |code| code as u8),
        ))
    });
    Ok(())
}

/// The agent ends the ranks that are left when this returns.
fn serve(happened: &Receiver<Event>, workers: &Workers, mut running: usize) -> Outcome {
    let (mut connected, mut was_used) = (BTreeSet::new(), false);
    while running > 0
        && let Ok(event) = happened.recv()
    {
        match event {
            Event::Connected(rank) => was_used |= connected.insert(rank),
            Event::Finalized(rank) => _ = connected.remove(&rank),
            Event::Fenced(data, fence) => fence.release(workers.gather(data).map_err(lost)?),
            Event::Aborted(code) => return Ok((code as u8).max(exit::FAILED)),
            // The others would wait for it for ever.
            Event::Exited(rank, 0) if connected.contains(&rank) => {
                let what = format!("rank {rank} has ended without MPI_Finalize");
                return Err(Failure::local(what, ""));
            }
            Event::Exited(_, 0) => running -= 1,
            Event::Exited(_, code) => return Ok(code),
        }
    }
    if !was_used {
        note("no rank has used PMIx, so each has run alone: for MPICH, the launcher is `pmi`");
    }
    Ok(0)
}
