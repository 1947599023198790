//! Several programs on the workers of a job, which work together: a step.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use berth_client::Client;
use berth_client::attach::{Ended, Request, StepConnection, StepHandle, new_step_id};
use berth_proto::v1::{AttachTo, Begin, Cast, Place, Ready, StepOf};
use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, StreamExt};

use super::terminal::{signal_on, type_on};
use crate::console::{note, write_output};
use crate::failure::Failure;

/// First and longest pause before busy workers are asked again.
const PAUSE: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(1));
/// How others are asked to end once one has failed: SIGTERM, and if that is of no use SIGKILL.
const TERM: u32 = 15;
const KILL: u32 = 9;
/// Between the two.
const GRACE: Duration = Duration::from_secs(30);

/// What to run where.
#[derive(Clone, Debug)]
pub(crate) struct Step {
    pub(crate) job: u64,
    pub(crate) attempt: u32,
    /// Workers of the job.
    pub(crate) workers: u32,
    /// Programs to start.
    pub(crate) ranks: u32,
    /// What each has for itself; `None`: whatever others have.
    pub(crate) share: Option<Share>,
    pub(crate) begin: Begin,
    pub(crate) number: u32,
    /// Puts the rank before each line.
    pub(crate) label: bool,
}

/// Part of a worker's resources.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Share {
    pub(crate) gpus: u32,
    pub(crate) millicpu: u32,
    /// What the worker has.
    pub(crate) of_gpus: u32,
    pub(crate) of_millicpu: u32,
}

impl Share {
    /// How many fit on a worker.
    fn per_worker(self) -> u32 {
        let by = |all: u32, each: u32| all.checked_div(each).unwrap_or(u32::MAX);
        let fits = by(self.of_gpus, self.gpus).min(by(self.of_millicpu, self.millicpu));
        fits.max(1)
    }

    /// Its part of the worker's CPUs, in thousandths. Those that are not counted go with the GPUs.
    fn of_cpus(self) -> u32 {
        let part = |own: u32, all: u32| (u64::from(own) * 1_000).checked_div(all.into());
        let part = part(self.millicpu, self.of_millicpu).or(part(self.gpus, self.of_gpus));
        part.map_or(0, |part| u32::try_from(part).unwrap_or(0))
    }
}

impl Step {
    /// The workers on which its ranks go, in order, without those that are busy. `None` if there is no room for now.
    fn seats(&self, busy: &BTreeSet<u32>) -> Option<Vec<u32>> {
        let free: Vec<u32> = (0..self.workers).filter(|w| !busy.contains(w)).collect();
        let count = u32::try_from(free.len()).unwrap_or(u32::MAX);
        if count == 0 {
            return None;
        }
        let most = self.share.map_or(u32::MAX, Share::per_worker);
        let each = self.ranks.div_ceil(count);
        let seats = free.into_iter();
        let seats = seats.flat_map(|worker| std::iter::repeat_n(worker, each as usize));
        (each <= most).then(|| seats.take(self.ranks as usize).collect())
    }

    /// Its ranks would not fit if nothing else ran.
    fn too_many(&self) -> Failure {
        let each = self.share.map_or(0, Share::per_worker);
        let what = format!(
            "{} programs, and the job's {} workers have room for {each} each",
            self.ranks, self.workers
        );
        Failure::usage(
            what,
            "start fewer, ask for less with --gpus and --cpus, or add --overlap",
        )
    }

    fn to(&self, rank: u32) -> AttachTo {
        AttachTo {
            job: self.job,
            attempt: Some(self.attempt),
            rank,
            target: None,
        }
    }

    fn wanted(&self) -> StepOf {
        StepOf {
            id: new_step_id(),
            start: true,
            gpus: self.share.map(|share| share.gpus),
            millicpu: self.share.map(|share| share.millicpu),
            task_millicpu: self.share.map_or(0, |share| share.of_millicpu),
            image: None,
        }
    }

    /// Runs it to its end. Returns the worst code.
    pub(crate) async fn run(&self, client: &Client) -> Result<u8, Failure> {
        let (mut busy, mut pause, mut told) = (BTreeSet::new(), PAUSE.0, false);
        loop {
            let Some(seats) = self.seats(&busy) else {
                if busy.is_empty() {
                    return Err(self.too_many());
                }
                if !std::mem::replace(&mut told, true) {
                    note(
                        "other programs have the job's CPUs or GPUs: this one waits. With --cpus and --gpus each takes a part, and --overlap shares all",
                    );
                }
                tokio::time::sleep(pause).await;
                pause = (pause * 2).min(PAUSE.1);
                busy.clear();
                continue;
            };
            match self.try_on(client, &seats).await? {
                Tried::Ended(code) => return Ok(code),
                Tried::Busy(workers) => busy.extend(workers),
            }
        }
    }

    async fn try_on(&self, client: &Client, seats: &[u32]) -> Result<Tried, Failure> {
        let lines = RefCell::new(Lines::new(self.label));
        let mut handles = Vec::new();
        let mut running = FuturesUnordered::new();
        for (rank, seat) in (0u32..).zip(seats) {
            let (connection, handle) = StepConnection::new(self.to(*seat), self.wanted());
            handles.push(handle);
            let lines = &lines;
            running.push(async move {
                let print = |data: &[u8], error| lines.borrow_mut().print(rank, data, error);
                (
                    rank,
                    connection.run(client, print).await.map_err(Failure::from),
                )
            });
        }
        // All of them have a place before the first begins.
        let mut ready = Box::pin(all_ready(&handles));
        let readies = {
            tokio::select! {
                readies = &mut ready => readies,
                Some((rank, end)) = running.next() => match end {
                    Err(failure) if is_busy(&failure) => {
                        drop(ready);
                        handles.iter().for_each(|handle| handle.send(Request::Cancel));
                        let mut busy = vec![seats[rank as usize]];
                        while let Some((rank, end)) = running.next().await {
                            if end.is_err_and(|failure| is_busy(&failure)) {
                                busy.push(seats[rank as usize]);
                            }
                        }
                        return Ok(Tried::Busy(busy));
                    }
                    Err(failure) => return Err(failure),
                    Ok(end) => return Err(Failure::local(
                        format!("rank {rank} is over before it began: {}", end.reason),
                        "",
                    )),
                },
            }
        };
        self.begin(&handles, &readies);
        let passing = async {
            let typing = type_on(handles[0].clone(), false);
            tokio::join!(typing, signal_on(handles.clone()));
        };
        let ends = self.ends(running, &handles);
        tokio::select! {
            code = ends => code.map(Tried::Ended),
            () = passing => Err(Failure::local("signals cannot be heard", "")),
        }
    }

    fn begin(&self, handles: &[StepHandle], readies: &[Ready]) {
        let places: Vec<Place> = readies.iter().filter_map(|r| r.place.clone()).collect();
        let master_port = readies.first().map_or(0, |ready| ready.port);
        for (rank, handle) in (0u32..).zip(handles) {
            let cast = Cast {
                rank,
                places: places.clone(),
                master_port,
                step: self.number,
                cpu_share: self.share.map_or(0, Share::of_cpus),
            };
            handle.send(Request::Begin(Box::new(Begin {
                cast: Some(cast),
                ..self.begin.clone()
            })));
            // What is typed goes to the first rank.
            if rank > 0 {
                handle.send(Request::EndInput);
            }
        }
    }

    /// Waits for all of them. Once one has failed, the others are asked to end: they would wait for it.
    async fn ends<F>(
        &self,
        mut running: FuturesUnordered<F>,
        handles: &[StepHandle],
    ) -> Result<u8, Failure>
    where
        F: Future<Output = (u32, Result<Ended, Failure>)>,
    {
        let mut worst = 0;
        let mut kill_at = None;
        loop {
            let killing = async {
                match kill_at {
                    Some(at) => tokio::time::sleep_until(at).await,
                    None => std::future::pending().await,
                }
            };
            let next = tokio::select! {
                next = running.next() => next,
                () = killing => {
                    handles.iter().for_each(|handle| handle.send(Request::Signal(KILL)));
                    kill_at = Some(tokio::time::Instant::now() + GRACE);
                    continue;
                }
            };
            let Some((rank, end)) = next else {
                return Ok(worst);
            };
            let end = end?;
            if end.code == 0 || worst != 0 {
                continue;
            }
            worst = exit_code(end.code);
            let reason = match end.reason.as_str() {
                "" => format!("exited {}", end.code),
                reason => reason.to_owned(),
            };
            if self.ranks > 1 {
                note(&format!(
                    "rank {rank} has failed: {reason}; the others are stopped"
                ));
                handles
                    .iter()
                    .for_each(|handle| handle.send(Request::Signal(TERM)));
                kill_at = Some(tokio::time::Instant::now() + GRACE);
            } else if !end.reason.is_empty() {
                note(&reason);
            }
        }
    }
}

enum Tried {
    Ended(u8),
    /// These workers have no room.
    Busy(Vec<u32>),
}

/// As a shell tells it.
pub(crate) fn exit_code(code: i32) -> u8 {
    u8::try_from(code).unwrap_or(crate::failure::exit::NOT_STARTED)
}

fn is_busy(failure: &Failure) -> bool {
    matches!(failure, Failure::Api(error) if error.reason == "GPUS_BUSY")
}

async fn all_ready(handles: &[StepHandle]) -> Vec<Ready> {
    let each = handles.iter().map(|handle| async {
        let mut ready = handle.ready.clone();
        match ready.wait_for(Option::is_some).await {
            Ok(ready) => ready.clone().unwrap_or_default(),
            // Its end tells why.
            Err(_) => std::future::pending().await,
        }
    });
    join_all(each).await
}

/// Output of several programs: as it comes, or by lines with their ranks.
struct Lines {
    label: bool,
    open: BTreeMap<(u32, bool), Vec<u8>>,
}

impl Lines {
    fn new(label: bool) -> Self {
        let open = BTreeMap::new();
        Self { label, open }
    }

    fn print(&mut self, rank: u32, data: &[u8], error: bool) {
        if !self.label {
            return write_output(data, error);
        }
        let open = self.open.entry((rank, error)).or_default();
        open.extend_from_slice(data);
        while let Some(end) = open.iter().position(|byte| *byte == b'\n') {
            let line: Vec<u8> = open.drain(..=end).collect();
            write_output(&[format!("{rank}: ").as_bytes(), &line].concat(), error);
        }
    }
}

impl Drop for Lines {
    /// What has no line end.
    fn drop(&mut self) {
        for ((rank, error), line) in std::mem::take(&mut self.open) {
            if !line.is_empty() {
                let line = [format!("{rank}: ").as_bytes(), &line, b"\n"].concat();
                write_output(&line, error);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn step(workers: u32, ranks: u32, share: Option<Share>) -> Step {
        Step {
            job: 1,
            attempt: 1,
            workers,
            ranks,
            share,
            begin: Begin::default(),
            number: 0,
            label: false,
        }
    }

    #[test]
    fn ranks_go_to_workers_in_order_and_leave_the_busy_ones_out() {
        let share = |gpus, of_gpus| {
            Some(Share {
                gpus,
                millicpu: 0,
                of_gpus,
                of_millicpu: 0,
            })
        };
        let busy = BTreeSet::from([0]);
        let none = BTreeSet::new();
        let cases = [
            (step(2, 2, share(4, 4)), &none, Some(vec![0, 1])),
            (step(2, 4, share(1, 4)), &none, Some(vec![0, 0, 1, 1])),
            (step(3, 2, share(4, 4)), &busy, Some(vec![1, 2])),
            (step(2, 2, share(4, 4)), &busy, None),
            (step(1, 3, None), &none, Some(vec![0, 0, 0])),
            (step(1, 1, None), &busy, None),
        ];
        for (step, busy, seats) in cases {
            assert_eq!(step.seats(busy), seats, "{step:?}");
        }
    }
}
