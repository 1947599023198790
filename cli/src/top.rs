//! `berth top`: what it asks the cluster, and what its keys do.

mod frame;

use std::io::{Read, Write};
use std::time::Duration;

use berth_client::Client;
use berth_client::logs::copy;
use berth_client::overview_cache::Tiles;
use berth_proto::v1::LogsRequest;
use berth_types::{JobFilter, JobId, JobState, JobView};
use tokio::sync::mpsc;

use self::frame::Frame;
use crate::context::Context;
use crate::failure::{Failure, Outcome};
use crate::process::asked_to_end;
use crate::show::cluster;
use crate::step::terminal;

const EVERY: Duration = Duration::from_secs(1);
/// Of those that run, and of those that wait.
const MOST_JOBS: u32 = 200;
const TAIL_BYTES: u64 = 8 << 10;
/// To the other screen without a cursor, and back.
const ENTER: &str = "\x1b[?1049h\x1b[?25l";
const LEAVE: &str = "\x1b[?25h\x1b[?1049l";

/// What is shown of the chosen job.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Pane {
    #[default]
    Ranks,
    Why,
    Logs,
}

#[derive(Default)]
struct Top {
    tiles: Tiles,
    jobs: Vec<JobView>,
    /// By id, so that a key never means a job that has moved into its row.
    chosen: Option<JobId>,
    pane: Pane,
    lines: Vec<String>,
    first_node: usize,
    only_mine: bool,
    /// The job that `y` cancels.
    asked: Option<JobId>,
    said: String,
}

impl Top {
    async fn look(&mut self, client: &Client, user: &str) -> Result<(), Failure> {
        self.tiles.refresh(client).await?;
        let filter = |states: &[JobState]| JobFilter {
            states: states.to_vec(),
            user: self.only_mine.then(|| user.to_owned()),
            in_turn: states == [JobState::Pending],
            limit: MOST_JOBS,
            ..JobFilter::default()
        };
        let (placed, waiting) = (filter(&JobState::PLACED), filter(&[JobState::Pending]));
        self.jobs = client.list(&placed).await?.0;
        self.jobs.extend(client.list(&waiting).await?.0);
        self.chosen = self.chosen.or(self.jobs.first().map(|job| job.id));
        let lines = self.about_chosen(client).await;
        self.lines = lines.unwrap_or_else(|failure| vec![failure.to_string()]);
        Ok(())
    }

    async fn about_chosen(&self, client: &Client) -> Result<Vec<String>, Failure> {
        let Some(id) = self.chosen else {
            return Ok(vec![
                "no running or pending jobs; `berth run` starts one".to_owned(),
            ]);
        };
        let job = client.with_tasks(client.job(id).await?).await?;
        let text = match self.pane {
            Pane::Ranks if job.attempt.is_some() => {
                frame::ranks(&job, &client.curves(job.id).await?, &self.tiles)
            }
            Pane::Ranks | Pane::Why => cluster::why(&client.why(id).await?).text,
            Pane::Logs => {
                let (mut output, tail_bytes) = (Vec::new(), Some(TAIL_BYTES));
                let request = LogsRequest {
                    job: job.id.0,
                    tail_bytes,
                    ..LogsRequest::default()
                };
                copy(client, request, &mut output).await?;
                String::from_utf8_lossy(&output).into_owned()
            }
        };
        // A progress bar writes over its line.
        let last = |line: &str| line.rsplit('\r').next().unwrap_or_default().to_owned();
        Ok(text.lines().map(last).collect())
    }

    fn choose(&mut self, by: isize) {
        let at = self.jobs.iter().position(|job| Some(job.id) == self.chosen);
        let at = at.map_or(0, |at| at.saturating_add_signed(by));
        self.chosen = self.jobs.get(at).or(self.jobs.last()).map(|job| job.id);
    }

    /// False to end.
    async fn press(&mut self, key: u8, client: &Client, user: &str) -> bool {
        self.said.clear();
        match (key, self.asked.take()) {
            (b'q' | 3 | 4, _) => return false,
            (b'y', Some(id)) => {
                self.said = client
                    .cancel(id, user)
                    .await
                    .unwrap_or_else(|error| error.to_string());
            }
            (_, Some(_)) => {}
            (b'j', _) => self.choose(1),
            (b'k', _) => self.choose(-1),
            (b'r' | b'\r', _) => self.pane = Pane::Ranks,
            (b'w', _) => self.pane = Pane::Why,
            (b'l', _) => self.pane = Pane::Logs,
            (b'm', _) => (self.only_mine, self.chosen) = (!self.only_mine, None),
            (b'n', _) => self.first_node += Frame::here().node_count(),
            (b'c', _) => self.asked = self.chosen,
            _ => {}
        }
        if self.first_node >= self.tiles.nodes.len() {
            self.first_node = 0;
        }
        true
    }
}

/// Arrows are `j` and `k`; other sequences are nothing.
fn keys() -> mpsc::Receiver<u8> {
    let (tell, keys) = mpsc::channel(64);
    // It may wait in a read for ever, and ends with the process.
    std::thread::spawn(move || {
        let mut chunk = [0; 64];
        while let Ok(bytes @ 1..) = std::io::stdin().read(&mut chunk) {
            let typed = match &chunk[..bytes] {
                [0x1b, b'[' | b'O', b'A', ..] => b"k",
                [0x1b, b'[' | b'O', b'B', ..] => b"j",
                [0x1b, ..] => &b" "[..],
                plain => plain,
            };
            typed.iter().for_each(|key| _ = tell.blocking_send(*key));
        }
    });
    keys
}

fn write(text: &str) -> std::io::Result<()> {
    let mut out = std::io::stdout().lock();
    out.write_all(text.as_bytes()).and_then(|()| out.flush())
}

async fn converse(top: &mut Top, client: &Client, user: &str) -> Outcome {
    let (mut keys, mut is_due) = (keys(), false);
    loop {
        let lines = Frame::here().lines(top).join("\x1b[K\r\n");
        write(&format!("\x1b[H{lines}\x1b[K\x1b[J"))?;
        let look = async {
            tokio::time::sleep(if is_due { Duration::ZERO } else { EVERY }).await;
            top.look(client, user).await
        };
        // A key does not wait for a cluster that is silent.
        let key = tokio::select! {
            key = keys.recv() => Ok(key.unwrap_or(b'q')),
            looked = look => Err(looked),
        };
        is_due = key.is_ok();
        match key {
            Ok(key) if !top.press(key, client, user).await => return Ok(0),
            Err(Err(failure)) => top.said = format!("not up to date: {failure}"),
            Err(Ok(())) if top.said.starts_with("not up") => top.said.clear(),
            _ => {}
        }
    }
}

/// Without a terminal it prints once.
pub(crate) async fn run(context: &Context) -> Outcome {
    let (client, user, mut top) = (
        context.address()?.client(5 * EVERY)?,
        context.user(),
        Top::default(),
    );
    top.look(&client, &user).await?;
    let Some(_raw) = terminal::is_here().then(terminal::Raw::begin).flatten() else {
        write(&(Frame::PLAIN.lines(&top).join("\n") + "\n"))?;
        return Ok(0);
    };
    let asked = asked_to_end()?;
    write(ENTER)?;
    let outcome = tokio::select! {
        outcome = converse(&mut top, &client, &user) => outcome,
        code = asked => Ok(code),
    };
    write(LEAVE)?;
    outcome
}
