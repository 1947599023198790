//! SVG plots for reports: line charts, distributions of completion time, and Gantt charts of GPU allocations.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::ops::Range;

use anyhow::anyhow;
use berth_world::workload_sim::TimelineSpan;
use plotters::coord::Shift;
use plotters::coord::ranged1d::{AsRangedCoord, ValueFormatter};
use plotters::prelude::*;

use super::runs::{FinishedRun, SeriesPoint};
use crate::experiment::PreparedWorkload;

/// The size of a plot, in pixels.
const PLOT_WIDTH: u32 = 960;
const PLOT_HEIGHT: u32 = 540;
/// Pixels to the left of a chart, for the y-axis labels.
const LABEL_WIDTH: u32 = 76;
const TITLE_TOP: i32 = 12;
const TITLE_FONT_SIZE: i32 = 20;
const LEGEND_FONT_SIZE: i32 = 15;
const LEGEND_TOP: i32 = 42;
/// Width of a legend entry without its name: the line sample and the gaps.
const LEGEND_ENTRY_WIDTH: i32 = 56;
const LEGEND_ROW_HEIGHT: i32 = 24;
/// Length of a legend entry's line sample, and where its name begins.
const LEGEND_LINE_WIDTH: i32 = 24;
const LEGEND_NAME_OFFSET: i32 = 30;
/// An estimate for the legend's layout, since the SVG viewer chooses the font.
const MAX_CHAR_WIDTH: i32 = 9;
const DASH_LENGTH: i32 = 8;
const DASH_GAP: i32 = 5;
/// Keeps a linear axis from being empty if all values are equal.
const MIN_AXIS_SPAN: f64 = 1e-3;
/// Number of steps in a cumulative distribution's curve.
const CDF_POINTS: usize = 400;
/// Maximum rows of a Gantt chart; further GPUs are omitted.
const MAX_ROWS: usize = 128;
/// Maximum bars of a Gantt chart; later ones are omitted.
const MAX_BARS: usize = 8_000;
/// A colour-blind-safe palette (Okabe and Ito, 2008).
const COLOURS: [RGBColor; 7] = [
    RGBColor(0, 114, 178),
    RGBColor(213, 94, 0),
    RGBColor(0, 158, 115),
    RGBColor(204, 121, 167),
    RGBColor(230, 159, 0),
    RGBColor(86, 180, 233),
    RGBColor(0, 0, 0),
];

#[derive(Clone, Debug)]
pub(crate) struct SvgPlot {
    /// The suffix of the file name.
    pub(crate) name: String,
    pub(crate) title: String,
    pub(crate) svg: String,
}

/// A legend label and its (x, y) points.
pub(crate) type NamedSeries = (String, Vec<(f64, f64)>);

/// Draws all plots. Time series show the first seed, and distributions pool all seeds.
pub(super) fn draw(
    policies: &[String],
    workload: &PreparedWorkload,
    runs: &[FinishedRun],
) -> anyhow::Result<Vec<SvgPlot>> {
    let first_run = |policy: &String| {
        runs.iter()
            .find(|run| run.policy == *policy && run.seed == 0)
    };
    let over_time = |value: fn(&SeriesPoint) -> f64| {
        let mut curves: Vec<NamedSeries> = Vec::new();
        for run in policies.iter().filter_map(first_run) {
            let series = run.plot_data.series.iter();
            let points = series.map(|point| (point.at_s / 3_600.0, value(point)));
            curves.push((run.policy.clone(), points.collect()));
        }
        curves
    };
    let pending = over_time(|point| point.pending_jobs);
    let allocated = over_time(|point| point.allocated_share * 100.0);
    let mut plots = vec![
        plot(
            "jct",
            "Job completion time: cumulative distribution",
            |title| cdf_chart(title, &cdfs(policies, runs)),
        )?,
        plot("queue", "Pending jobs over time", |title| {
            line_chart(title, "hours", "jobs", &pending)
        })?,
        plot(
            "utilisation",
            "Allocated GPUs over time, in percent",
            |title| line_chart(title, "hours", "%", &allocated),
        )?,
    ];
    for policy in policies {
        let Some(run) = first_run(policy).filter(|run| !run.plot_data.timeline.is_empty()) else {
            continue;
        };
        let title = format!("GPU allocation under {policy}");
        let sanitise = |c: char| if c.is_ascii_alphanumeric() { c } else { '-' };
        let name = format!("gantt-{}", policy.chars().map(sanitise).collect::<String>());
        plots.push(plot(&name, &title, |title| {
            gantt(title, workload, &run.plot_data.timeline)
        })?);
    }
    Ok(plots)
}

fn plot(
    name: &str,
    title: &str,
    draw: impl FnOnce(&str) -> anyhow::Result<String>,
) -> anyhow::Result<SvgPlot> {
    Ok(SvgPlot {
        name: name.to_owned(),
        title: title.to_owned(),
        svg: draw(title)?,
    })
}

fn draw_error(error: impl Display) -> anyhow::Error {
    anyhow!("cannot draw a plot: {error}")
}

/// Each policy's cumulative distribution of job completion time, in hours.
fn cdfs(policies: &[String], runs: &[FinishedRun]) -> Vec<NamedSeries> {
    let curves = policies.iter().map(|policy| {
        let matching = runs.iter().filter(|run| run.policy == *policy);
        let mut times: Vec<f64> = matching
            .flat_map(|run| run.plot_data.jct_s.iter().copied())
            .collect();
        times.sort_by(f64::total_cmp);
        let last = times.len().saturating_sub(1);
        let points = (0..=CDF_POINTS).filter_map(|step| {
            let jct_s = times.get(last * step / CDF_POINTS)?;
            // A logarithmic axis cannot show 0.
            Some(((jct_s / 3_600.0).max(1e-4), step as f64 / CDF_POINTS as f64))
        });
        (policy.clone(), points.collect())
    });
    curves.collect()
}

/// Draws the title and the legend above a chart.
fn draw_heading<DB: DrawingBackend>(
    area: &DrawingArea<DB, Shift>,
    title: &str,
    names: &[&str],
) -> anyhow::Result<()> {
    let draw_text = |text: &str, x: i32, y: i32, size: i32| {
        let style = ("sans-serif", size).into_font().color(&BLACK);
        let text = Text::new(text.to_owned(), (x, y), style);
        area.draw(&text).map_err(|_| draw_error("its heading"))
    };
    draw_text(title, LABEL_WIDTH as i32, TITLE_TOP, TITLE_FONT_SIZE)?;
    for (index, (name, (x, y))) in names.iter().zip(legend_positions(names)).enumerate() {
        let stroke = line_style(index, names.len());
        let middle = y + LEGEND_FONT_SIZE / 2 + 1;
        let line = PathElement::new([(x, middle), (x + LEGEND_LINE_WIDTH, middle)], stroke);
        area.draw(&line).map_err(|_| draw_error("its heading"))?;
        draw_text(name, x + LEGEND_NAME_OFFSET, y, LEGEND_FONT_SIZE)?;
    }
    Ok(())
}

/// Lays out the legend's entries, wrapping at the plot's width.
fn legend_positions(names: &[&str]) -> Vec<(i32, i32)> {
    let mut x = LABEL_WIDTH as i32;
    let mut y = LEGEND_TOP;
    let mut positions = Vec::new();
    for name in names {
        let width = LEGEND_ENTRY_WIDTH + MAX_CHAR_WIDTH * name.chars().count() as i32;
        if x > LABEL_WIDTH as i32 && x + width > PLOT_WIDTH as i32 {
            x = LABEL_WIDTH as i32;
            y += LEGEND_ROW_HEIGHT;
        }
        positions.push((x, y));
        x += width;
    }
    positions
}

fn heading_height(names: &[&str]) -> u32 {
    let legend_bottom = legend_positions(names)
        .last()
        .map_or(LEGEND_TOP, |(_, y)| y + LEGEND_ROW_HEIGHT);
    u32::try_from(legend_bottom + 4).unwrap_or(0)
}

/// Earlier lines are wider, so that they stay visible under lines that coincide with them.
fn line_style(index: usize, count: usize) -> ShapeStyle {
    let later_lines = u32::try_from(count.saturating_sub(index + 1)).unwrap_or(0);
    COLOURS[index % COLOURS.len()].stroke_width(2 + later_lines.min(3))
}

fn cdf_chart(title: &str, curves: &[NamedSeries]) -> anyhow::Result<String> {
    let axes = ["hours (logarithmic)", "share of jobs"];
    log_chart(title, axes, 1.0, curves)
}

/// A line chart with a logarithmic x-axis.
pub(crate) fn log_chart(
    title: &str,
    axes: [&str; 2],
    y_max: f64,
    curves: &[NamedSeries],
) -> anyhow::Result<String> {
    let xs = curves
        .iter()
        .flat_map(|(_, points)| points.iter().map(|(x, _)| *x));
    let (low, high) = min_max(xs).unwrap_or((1e-2, 1.0));
    // The range must not be empty, even if all values are equal.
    let x_range = (low..high.max(low * 1.01)).log_scale();
    chart(title, axes, x_range, 0.0..y_max, curves)
}

pub(crate) fn line_chart(
    title: &str,
    x_label: &str,
    y_label: &str,
    curves: &[NamedSeries],
) -> anyhow::Result<String> {
    let points = || curves.iter().flat_map(|(_, points)| points.iter());
    let (left, right) = min_max(points().map(|(x, _)| *x)).unwrap_or((0.0, 1.0));
    let (_, top) = min_max(points().map(|(_, y)| *y)).unwrap_or((0.0, 1.0));
    let x_range = left..right.max(left + MIN_AXIS_SPAN);
    // Leave some room above the highest point.
    let y_max = (top * 1.05).max(MIN_AXIS_SPAN);
    chart(title, [x_label, y_label], x_range, 0.0..y_max, curves)
}

/// Draws a line chart of ratios near 1 as SVG. Its y-axis spans only their range.
pub fn ratio_chart(title: &str, axes: [&str; 2], curves: &[NamedSeries]) -> anyhow::Result<String> {
    let points = || curves.iter().flat_map(|(_, points)| points.iter());
    let (left, right) = min_max(points().map(|(x, _)| *x)).unwrap_or((0.0, 1.0));
    let (bottom, top) = min_max(points().map(|(_, y)| *y)).unwrap_or((1.0, 1.0));
    let x_range = left..right.max(left + MIN_AXIS_SPAN);
    chart(title, axes, x_range, bottom * 0.995..top * 1.005, curves)
}

/// Renders an SVG with a title and a legend, below which `draw_chart` draws.
fn render(
    title: &str,
    legend: &[&str],
    draw_chart: impl FnOnce(&mut ChartBuilder<'_, '_, SVGBackend<'_>>) -> anyhow::Result<()>,
) -> anyhow::Result<String> {
    let mut svg = String::new();
    {
        let root = SVGBackend::with_string(&mut svg, (PLOT_WIDTH, PLOT_HEIGHT)).into_drawing_area();
        root.fill(&WHITE).map_err(draw_error)?;
        let (above, below) = root.split_vertically(heading_height(legend));
        draw_heading(&above, title, legend)?;
        let mut builder = ChartBuilder::on(&below);
        builder
            .margin_left(14)
            .margin_right(24)
            .margin_bottom(8)
            .margin_top(8)
            .x_label_area_size(48)
            .y_label_area_size(LABEL_WIDTH);
        draw_chart(&mut builder)?;
        root.present().map_err(draw_error)?;
    }
    Ok(svg)
}

/// Draws a line chart with its title and legend.
fn chart<X>(
    title: &str,
    [x_label, y_label]: [&str; 2],
    x_range: X,
    y_range: Range<f64>,
    curves: &[NamedSeries],
) -> anyhow::Result<String>
where
    X: AsRangedCoord<Value = f64>,
    X::CoordDescType: ValueFormatter<f64>,
{
    let names: Vec<&str> = curves.iter().map(|(name, _)| name.as_str()).collect();
    render(title, &names, |builder| {
        let mut chart = builder
            .build_cartesian_2d(x_range, y_range.clone())
            .map_err(draw_error)?;
        let decimals = if y_range.start > 0.0 {
            3
        } else if y_range.end <= 1.0 {
            1
        } else {
            0
        };
        chart
            .configure_mesh()
            .x_desc(x_label)
            .y_desc(y_label)
            .x_labels(12)
            .max_light_lines(0)
            .bold_line_style(BLACK.mix(0.15))
            .axis_desc_style(("sans-serif", 15))
            .label_style(("sans-serif", 14))
            .x_label_formatter(&|value| tick_label(*value))
            .y_label_formatter(&|value| format!("{value:.decimals$}"))
            .draw()
            .map_err(draw_error)?;
        for (index, (_, points)) in curves.iter().enumerate() {
            let points = points.iter().copied();
            let style = line_style(index, curves.len());
            // Once colours repeat, lines are dashed.
            if index < COLOURS.len() {
                let line = LineSeries::new(points, style);
                chart.draw_series(line).map_err(draw_error)?;
            } else {
                let line = DashedLineSeries::new(points, DASH_LENGTH, DASH_GAP, style);
                chart.draw_series(line).map_err(draw_error)?;
            }
        }
        Ok(())
    })
}

/// Formats a number without trailing zeros.
fn tick_label(value: f64) -> String {
    let text = format!("{value:.4}");
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

/// Maps (node, GPU index) to a row of the Gantt chart.
fn gpu_rows(workload: &PreparedWorkload) -> BTreeMap<(usize, u16), usize> {
    let mut rows = BTreeMap::new();
    for (index, node) in workload.config.cluster.all_nodes().enumerate() {
        for gpu in 0..node.gpus.len() {
            if rows.len() < MAX_ROWS {
                let row = rows.len();
                rows.insert((index, u16::try_from(gpu).unwrap_or(u16::MAX)), row);
            }
        }
    }
    rows
}

fn gantt(
    title: &str,
    workload: &PreparedWorkload,
    timeline: &[TimelineSpan],
) -> anyhow::Result<String> {
    let rows = gpu_rows(workload);
    let mut bars: Vec<(&TimelineSpan, usize)> = timeline
        .iter()
        .filter_map(|span| Some((span, *rows.get(&(span.node, span.gpu))?)))
        .collect();
    bars.sort_by_key(|(span, _)| span.start_ms);
    // The chart ends where the first omitted bar begins, so that no GPU wrongly looks idle.
    let cut_ms = bars.get(MAX_BARS).map(|(span, _)| span.start_ms);
    bars.truncate(MAX_BARS);
    let from = bars.first().map_or(0.0, |(span, _)| hours(span.start_ms));
    let last_ms = bars.iter().map(|(span, _)| span.end_ms).max().unwrap_or(0);
    let to = hours(cut_ms.unwrap_or(last_ms)).max(from + MIN_AXIS_SPAN);

    let nodes = workload.config.cluster.all_nodes();
    let total_gpus: usize = nodes.map(|node| node.gpus.len()).sum();
    let mut cuts = Vec::new();
    if rows.len() < total_gpus {
        cuts.push(format!("the first {} GPUs", rows.len()));
    }
    if cut_ms.is_some() {
        cuts.push(format!("the first {to:.1} h"));
    }
    let mut caption = title.to_owned();
    if !cuts.is_empty() {
        caption += &format!(" ({})", cuts.join(", "));
    }

    render(&caption, &[], |builder| {
        let mut chart = builder
            .build_cartesian_2d(from..to, 0.0..rows.len().max(1) as f64)
            .map_err(draw_error)?;
        let mut mesh = chart.configure_mesh();
        mesh.disable_mesh()
            .x_desc("hours; one colour per job (colours repeat)")
            .y_desc("GPU, in the order of nodes")
            .x_labels(12)
            .axis_desc_style(("sans-serif", 15))
            .label_style(("sans-serif", 14))
            .x_label_formatter(&|value| tick_label(*value))
            .y_label_formatter(&|value| format!("{value:.0}"));
        mesh.draw().map_err(draw_error)?;
        let pixel_hours = (to - from) / f64::from(PLOT_WIDTH);
        let bars = bars
            .iter()
            .map(|(span, row)| bar(span, *row, to, pixel_hours));
        chart.draw_series(bars).map_err(draw_error)?;
        Ok(())
    })
}

fn hours(ms: u64) -> f64 {
    ms as f64 / 3_600_000.0
}

/// The bar of one GPU allocation, clipped at `to`. Leaves a gap to the next bar unless the bar is very short.
fn bar(span: &TimelineSpan, row: usize, to: f64, pixel_hours: f64) -> Rectangle<(f64, f64)> {
    let height = f64::from(span.milligpu.min(1_000)) / 1_000.0;
    let low = row as f64;
    let start = hours(span.start_ms);
    let end = hours(span.end_ms).min(to);
    let gap = if end - start > 4.0 * pixel_hours {
        pixel_hours
    } else {
        0.0
    };
    let colour = COLOURS[span.job % COLOURS.len()].mix(0.85);
    Rectangle::new([(start, low), (end - gap, low + height)], colour.filled())
}

fn min_max(values: impl Iterator<Item = f64>) -> Option<(f64, f64)> {
    let (low, high) = values.fold((f64::INFINITY, f64::NEG_INFINITY), |(low, high), value| {
        (low.min(value), high.max(value))
    });
    low.is_finite().then_some((low, high))
}
