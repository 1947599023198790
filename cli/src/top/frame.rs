//! What `berth top` draws.

use berth_client::overview_cache::Tiles;
use berth_proto::v1::{GpuTile, JobCurves, NodeTiles};
use berth_types::JobView;

use super::{Pane, Top};
use crate::console::{may_colour, printable};
use crate::show::time::now_ms;
use crate::show::{Format, Screen, job, metrics};
use crate::step::terminal;

const KEYS: &str = "↑↓ job  r ranks  w why  l logs  c cancel  m mine  n more nodes  q quit";
const BARS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];
/// Columns of one node.
const NODE: usize = 44;
const TABLE: Screen = Screen {
    format: Format::Table,
    heading: true,
    colour: false,
};

pub(super) struct Frame {
    rows: usize,
    columns: usize,
    is_live: bool,
}

/// Free, out of service, held and not read, or its use.
fn mark(gpu: &GpuTile) -> char {
    match gpu.util_pct {
        _ if !gpu.fault.is_empty() => '!',
        _ if gpu.milligpu == 0 => '·',
        Some(percent) => BARS[(percent as usize * BARS.len() / 101).min(BARS.len() - 1)],
        None => '#',
    }
}

fn node(node: &NodeTiles) -> String {
    let read = Vec::from_iter(node.gpus.iter().filter_map(|gpu| gpu.util_pct));
    let hottest = node.gpus.iter().filter_map(|gpu| gpu.temp_c).max();
    let words = match read.iter().sum::<u32>().checked_div(read.len() as u32) {
        _ if node.state != "ready" => node.state.clone(),
        Some(mean) => format!(
            "{mean:3}% {}",
            hottest.map(|c| format!("{c}°C")).unwrap_or_default()
        ),
        None => String::new(),
    };
    let fit = |text: &str, width| {
        console::pad_str(text, width, console::Alignment::Left, Some("…")).into_owned()
    };
    let marks = String::from_iter(node.gpus.iter().map(mark));
    fit(
        &format!("{} {marks:8} {words}", fit(&printable(&node.name), 16)),
        NODE,
    )
}

/// A line for each task of a job's attempt.
pub(super) fn ranks(job: &JobView, paces: &JobCurves, tiles: &Tiles) -> String {
    let tasks = job.attempt.iter().flat_map(|attempt| attempt.workers());
    let mut rows = Vec::from_iter(tasks.map(|task| {
        let (place, or_none) = (&task.placement, |text: Option<String>| {
            text.unwrap_or("-".into())
        });
        let pace = paces.ranks.iter().find(|pace| pace.rank == place.rank.0);
        let node = tiles.nodes.get(&place.node.0).map(|(_, node)| node);
        let gpus = place
            .gpus
            .iter()
            .filter_map(|share| node?.gpus.get(usize::from(share.gpu)));
        vec![
            place.rank.to_string(),
            or_none(node.map(|node| node.name.clone())),
            gpus.map(mark).collect(),
            or_none(pace.map(|pace| pace.step.to_string())),
            or_none(pace.and_then(|pace| Some(format!("{:.3} s", pace.step_us? as f64 / 1e6)))),
            pace.map(|pace| pace.slow.clone()).unwrap_or_default(),
        ]
    }));
    // The screen may not have room for all.
    rows.sort_by_key(|row| row[5].is_empty());
    let figures = job.figures.iter();
    let figures = figures.map(|(name, own)| format!("{name} {}  ", metrics::number(own.value())));
    let table = TABLE.table(
        &["RANK", "NODE", "GPUS", "STEP", "STEP TIME", "STRAGGLER"],
        rows,
        &[],
    );
    format!("job {}  {}\n{table}", job.id, String::from_iter(figures))
}

impl Frame {
    pub(super) const PLAIN: Self = Self {
        rows: 60,
        columns: 3 * NODE,
        is_live: false,
    };

    pub(super) fn here() -> Self {
        let size = terminal::size();
        Self {
            rows: size.rows as usize,
            columns: size.columns as usize,
            is_live: true,
        }
    }

    fn across(&self) -> usize {
        (self.columns / NODE).max(1)
    }

    pub(super) fn node_count(&self) -> usize {
        self.across() * (self.rows / 3).max(1)
    }

    fn jobs(&self, top: &Top, room: usize) -> Vec<String> {
        let table = job::list(&TABLE, &top.jobs, None, now_ms()).text;
        let chosen = top.jobs.iter().position(|job| Some(job.id) == top.chosen);
        let first = chosen.map_or(0, |at| (at + 2).saturating_sub(room.max(2)));
        let mut lines = table.lines();
        let heading = lines.next().map(|line| format!("  {line}"));
        let rows = lines
            .enumerate()
            .skip(first)
            .map(|(at, line)| match Some(at) == chosen {
                true if self.is_live && may_colour(true) => format!("\x1b[7m> {line}\x1b[0m"),
                true => format!("> {line}"),
                false => format!("  {line}"),
            });
        heading.into_iter().chain(rows).take(room).collect()
    }

    pub(super) fn lines(&self, top: &Top) -> Vec<String> {
        let (all, last) = (&top.tiles.nodes, &top.tiles.last);
        let gpus = || all.values().flat_map(|(_, node)| &node.gpus);
        let held = gpus().filter(|gpu| gpu.milligpu > 0).count();
        let mut lines = vec![format!(
            "nodes: {}; GPUs: {held} of {} allocated; jobs: {} running, {} pending  {}",
            all.len(),
            gpus().count(),
            last.running,
            last.waiting,
            printable(&last.alarm)
        )];
        let mut nodes = Vec::from_iter(all.values().map(|(_, node)| node));
        nodes.sort_by_key(|node| (node.name.len(), &node.name));
        let shown = nodes
            .into_iter()
            .skip(top.first_node)
            .take(self.node_count());
        lines.extend(
            Vec::from_iter(shown.map(node))
                .chunks(self.across())
                .map(<[String]>::concat),
        );
        lines.push(String::new());
        let left = self.rows.saturating_sub(lines.len() + 2);
        let room = top.lines.len().min(left / 2);
        lines.extend(self.jobs(top, left - room));
        lines.push(String::new());
        let skipped = if top.pane == Pane::Logs {
            top.lines.len() - room
        } else {
            0
        };
        let about = top.lines.iter().skip(skipped).take(room);
        lines.extend(about.map(|line| printable(&console::strip_ansi_codes(line))));
        if self.is_live {
            lines.resize(self.rows.saturating_sub(1), String::new());
            lines.push(match top.asked {
                Some(id) => format!("cancel job {id}? y for yes"),
                None if top.said.is_empty() => KEYS.to_owned(),
                None => printable(&top.said),
            });
        }
        let cut = |line: &String| {
            console::truncate_str(line.trim_end(), self.columns - 1, "").into_owned()
        };
        lines.iter().map(cut).collect()
    }
}
