//! Commands that inspect jobs: `jobs`, `job`, `why` and `workflow`.

use std::io::{IsTerminal, Write};

use berth_client::Client;
use berth_client::lookup::{TeamFilter, find, is_hidden, list_for_teams};
use berth_job::summary::{parse_state, state_name};
use berth_proto::v1::JobCurves;
use berth_types::{JobFilter, JobId, JobState, JobView, MAX_PAGE_SIZE};

use super::cause;
use crate::args::JobsArgs;
use crate::console::note;
use crate::context::CommandContext;
use crate::failure::{CliError, CliResult};
use crate::show::job::detail;
use crate::show::ranks;
use crate::show::time::now_ms;
use crate::show::{CommandOutput, OutputFormat, cluster, job, ledger, metrics, results, workflow};

/// The default of `--limit`.
const DEFAULT_LIMIT: u32 = 100;
/// If running jobs would fill the table, one row in this many is kept for the next pending jobs.
const PENDING_ROWS_DIVISOR: u32 = 10;
/// The number of pages scanned to count the jobs that a list omits.
const MAX_COUNTED_PAGES: u32 = 5;
/// Clears the terminal and goes to its upper left corner.
const CLEAR_SCREEN: &str = "\x1b[2J\x1b[H";

/// `berth jobs`.
pub(crate) async fn list(context: &CommandContext, args: &JobsArgs) -> CliResult {
    let client = context.client()?;
    let mut filter = build_filter(context, args)?;
    let teams = &match &args.team {
        Some(name) => TeamFilter::subtree(&client, name).await?,
        None => TeamFilter::default(),
    };
    if context.printer.format == OutputFormat::Csv && args.limit.is_none() {
        // CSV has no way to indicate further pages.
        filter.limit = u32::MAX;
    }
    if context.printer.format == OutputFormat::Name && args.limit.is_none() && !args.watch {
        return print_all_ids(context, &client, filter, teams).await;
    }
    let is_human = context.printer.is_human_readable();
    // Tables of an array include finished elements, for their results. Scripts may wait for the list to become empty.
    let is_table = is_human || context.printer.format == OutputFormat::Csv;
    if is_table && filter.array.is_some() && filter.states.is_empty() {
        filter.finished = true;
    }

    loop {
        // Tables show running jobs first. Scripts get the newest first, and sort for themselves.
        let (mut jobs, next) = if is_human && filter.states.is_empty() {
            page_for_table(&client, &filter, teams).await?
        } else {
            list_for_teams(&client, &filter, teams).await?
        };
        if is_human {
            sort_finished_last(&mut jobs);
        }
        let output = job::list(&context.printer, &jobs, next, now_ms());
        if args.watch && is_human && std::io::stdout().is_terminal() {
            std::io::stdout().write_all(CLEAR_SCREEN.as_bytes())?;
        }
        context
            .printer
            .print_item_or_document(&output, args.watch)?;
        if is_human && !args.watch {
            report_omitted(&client, &filter, teams, jobs.len(), next).await?;
            if metrics::has_hidden_metrics(&context.printer, &jobs) {
                note("there are more metrics: add -o wide");
            }
        }
        if !args.watch {
            return Ok(0);
        }
        tokio::time::sleep(args.interval).await;
    }
}

/// Prints all ids, such as for `berth cancel`. Works page by page, since there may be a million.
async fn print_all_ids(
    context: &CommandContext,
    client: &Client,
    mut filter: JobFilter,
    teams: &TeamFilter,
) -> CliResult {
    filter.limit = MAX_PAGE_SIZE;
    loop {
        let (jobs, next) = teams.list(client, &filter).await?;
        let output = job::list(&context.printer, &jobs, next, now_ms());
        context.printer.print(&output)?;
        if next.is_none() {
            return Ok(0);
        }
        filter.page_token = next;
    }
}

/// Sorts finished jobs after the others, by end time.
fn sort_finished_last(jobs: &mut [JobView]) {
    jobs.sort_by_key(|job| (job.state.is_final(), job.ended_ms));
}

/// Says on standard error how many jobs are not in the list, and how to see them.
async fn report_omitted(
    client: &Client,
    filter: &JobFilter,
    teams: &TeamFilter,
    shown: usize,
    next: Option<u64>,
) -> Result<(), CliError> {
    // An array's pending elements become jobs only gradually, and cannot be listed before that.
    if let Some(array) = filter.array
        && let Some(counts) = client.job(array).await?.array
        && counts.pending > 0
    {
        note(&format!(
            "{} elements are pending, and not all are listed yet: see `berth job {array}`",
            counts.pending
        ));
    }

    // A full table may have no page token: see `page_for_table`.
    let is_full = next.is_some() || shown >= filter.limit as usize;
    if is_full {
        let (omitted, is_lower_bound) = count_omitted(client, filter, teams, shown).await?;
        if omitted > 0 {
            let or_more = if is_lower_bound { " or more" } else { "" };
            let page = next.map_or(String::new(), |token| format!(" or --page-token {token}"));
            let limit = shown as u64 + omitted;
            note(&format!(
                "{omitted}{or_more} jobs are left out: add --limit {limit}{page}"
            ));
        } else if is_lower_bound {
            note("more jobs may be left out: raise --limit");
        }
    }

    if is_unfiltered(filter, teams) && !filter.finished && std::io::stdout().is_terminal() {
        let counts = client.status().await?.jobs;
        let finished: u64 = JobState::FINISHED
            .iter()
            .filter_map(|state| counts.get(state))
            .sum();
        match finished {
            0 => {}
            1 => note("1 finished job is left out: add --all"),
            n => note(&format!("{n} finished jobs are left out: add --all")),
        }
    }
    Ok(())
}

/// True if the list is not filtered by team, state, user, queue, name or array.
fn is_unfiltered(filter: &JobFilter, teams: &TeamFilter) -> bool {
    let texts = [&filter.user, &filter.queue, &filter.name_prefix];
    teams.matches_all()
        && filter.states.is_empty()
        && filter.array.is_none()
        && texts.iter().all(|text| text.is_none())
}

/// Returns the number of matching jobs that are not shown, and whether it is only a lower bound.
async fn count_omitted(
    client: &Client,
    filter: &JobFilter,
    teams: &TeamFilter,
    shown: usize,
) -> Result<(u64, bool), CliError> {
    let minus_shown = |count: u64| count.saturating_sub(shown as u64);
    // The cluster's totals are cheaper than a scan, but apply only to the whole list.
    if is_unfiltered(filter, teams) && filter.page_token.is_none() {
        let counts = client.status().await?.jobs;
        let matching = counts
            .iter()
            .filter(|(state, _)| filter.finished || !state.is_final());
        return Ok((minus_shown(matching.map(|(_, n)| n).sum()), false));
    }
    if teams.matches_all()
        && !filter.finished
        && filter.page_token.is_none()
        && let Some(count) = client.count(filter).await?
    {
        return Ok((minus_shown(count), false));
    }
    let mut rest = JobFilter {
        limit: MAX_PAGE_SIZE,
        ..filter.clone()
    };
    let mut count = 0;
    for _ in 0..MAX_COUNTED_PAGES {
        let (jobs, next) = teams.list(client, &rest).await?;
        count += jobs.len() as u64;
        if next.is_none() {
            return Ok((minus_shown(count), false));
        }
        rest.page_token = next;
    }
    Ok((minus_shown(count), true))
}

fn build_filter(context: &CommandContext, args: &JobsArgs) -> Result<JobFilter, CliError> {
    let mut states = Vec::new();
    for text in &args.state {
        states.push(parse_state(text).ok_or_else(|| {
            CliError::usage(
                format!("`{text}` is not a job state"),
                "pending, starting, running, stopping, fencing, completed, failed, cancelled or timed_out; \
                 or PD, CF, R, CG, FN, CD, F, CA, TO",
            )
        })?);
    }
    Ok(JobFilter {
        // Filtering by a final state implies `--all`.
        finished: args.all || states.iter().any(|s| s.is_final()),
        states,
        user: if args.me {
            Some(context.user())
        } else {
            args.user.clone()
        },
        queue: args.queue.clone(),
        name_prefix: args.name.clone(),
        page_token: args.page_token,
        limit: args.limit.unwrap_or(DEFAULT_LIMIT),
        array: args.array.map(JobId),
        in_queue_order: context.printer.is_human_readable(),
        ..JobFilter::default()
    })
}

/// Lists placed jobs (those that hold nodes), then pending jobs in queue order, then finished ones if requested. Only
/// the first page has placed jobs.
async fn page_for_table(
    client: &Client,
    filter: &JobFilter,
    teams: &TeamFilter,
) -> Result<(Vec<JobView>, Option<u64>), CliError> {
    let placed = JobFilter {
        states: JobState::PLACED.into(),
        finished: false,
        in_queue_order: false,
        ..filter.clone()
    };
    let is_first_page = filter.page_token.is_none();
    let mut jobs = Vec::new();
    if is_first_page {
        (jobs, _) = list_for_teams(client, &placed, teams).await?;
    }
    let placed_count = u32::try_from(jobs.len()).unwrap_or(u32::MAX);
    let remaining = filter.limit.saturating_sub(placed_count);
    if remaining == 0 {
        // Return no page token, because the next call would apply it to the pending jobs, not the placed ones.
        let pending_filter = JobFilter {
            states: vec![JobState::Pending],
            finished: false,
            limit: (filter.limit / PENDING_ROWS_DIVISOR).max(1),
            ..filter.clone()
        };
        let (mut pending, _) = list_for_teams(client, &pending_filter, teams).await?;
        pending.retain(|job| jobs.iter().all(|other| other.id != job.id));
        // The next pending jobs replace the last placed ones, of which at least one stays.
        jobs.truncate(jobs.len().saturating_sub(pending.len()).max(1));
        jobs.extend(pending);
        jobs.truncate(filter.limit as usize);
        return Ok((jobs, None));
    }

    let mut states = vec![JobState::Pending];
    if filter.finished {
        states.extend(JobState::FINISHED);
    }
    let others = JobFilter {
        states,
        limit: remaining,
        ..filter.clone()
    };
    let (mut more, next) = list_for_teams(client, &others, teams).await?;
    // A job may have ended or been requeued since the first query.
    more.retain(|job| jobs.iter().all(|other| other.id != job.id));
    if is_first_page {
        // A job that was placed between the two queries is in neither result.
        let (mut newly_placed, _) = list_for_teams(client, &placed, teams).await?;
        newly_placed.retain(|job| jobs.iter().chain(&more).all(|other| other.id != job.id));
        jobs.splice(0..0, newly_placed);
    }
    jobs.extend(more);
    Ok((jobs, next))
}

/// `berth job ID`.
pub(crate) async fn show(context: &CommandContext, id: &str, with_ledger: bool) -> CliResult {
    let client = context.client()?;
    let job = find(&client, id).await?;
    let output = if with_ledger {
        ledger::for_job(&context.printer, &client.ledger(job.id).await?)
    } else {
        let output = detail(&context.printer, &job, now_ms());
        let output = with_ranks(context, &client, &job, output).await;
        let output = results::add(output, &berth_client::results::locate(&client, &job).await);
        with_cause(context, &client, &job, output).await
    };
    context.printer.print(&output)?;
    Ok(0)
}

/// Adds the step times of a running job's ranks, which only the leader knows. The job is shown even if they are missing.
async fn with_ranks(
    context: &CommandContext,
    client: &Client,
    job: &JobView,
    mut output: CommandOutput,
) -> CommandOutput {
    let series = match job.state {
        JobState::Running => client.job_metrics(job.id).await.unwrap_or_default(),
        _ => JobCurves::default(),
    };
    output.text += &ranks::text(&context.printer, &series);
    output.json["ranks"] = ranks::to_json(&series);
    output.json["unobserved_reason"] = ranks::unobserved_reason(&series).into();
    output.json["disabled_hooks"] = series.disabled_hooks.into();
    output
}

/// Appends the root cause of the job's latest failure to human-readable output.
async fn with_cause(
    context: &CommandContext,
    client: &Client,
    job: &JobView,
    mut output: CommandOutput,
) -> CommandOutput {
    if context.printer.is_human_readable() && !is_hidden(job) && job.state != JobState::Completed {
        output.text += &cause::failure_text(client, job).await;
    }
    output
}

/// `berth why ID`.
pub(crate) async fn why(context: &CommandContext, id: &str, placed: bool) -> CliResult {
    let client = context.client()?;
    let job = find(&client, id).await?;
    let output = if placed {
        cluster::why_placed(&job).ok_or_else(|| {
            let state = state_name(job.state);
            CliError::local(
                format!("job {} is {state} and holds no node", job.id),
                format!("ask without --placed, or look at `berth job {}`", job.id),
            )
        })?
    } else {
        let output = cluster::why_pending(&client.why_pending(job.id).await?);
        with_cause(context, &client, &job, output).await
    };
    context.printer.print(&output)?;
    Ok(0)
}

/// `berth workflow ID`.
pub(crate) async fn workflow(context: &CommandContext, id: &str) -> CliResult {
    let client = context.client()?;
    let job = find(&client, id).await?;
    let name = &job.spec.starts.workflow;
    if name.is_empty() {
        return Err(CliError::NotFound {
            message: format!("job {} is not part of a workflow", job.id),
            hint: "a job file with several [jobs.NAME] makes a workflow".to_owned(),
        });
    }
    let mut filter = JobFilter {
        workflow: Some(name.clone()),
        finished: true,
        limit: MAX_PAGE_SIZE,
        ..JobFilter::default()
    };
    let mut jobs = Vec::new();
    loop {
        let (page, next) = client.list(&filter).await?;
        jobs.extend(page);
        if next.is_none() {
            break;
        }
        filter.page_token = next;
    }
    jobs.sort_by_key(|job| job.id);
    let output = workflow::render(&context.printer, &jobs, now_ms());
    context.printer.print(&output)?;
    Ok(0)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use berth_types::{FinalOutcome, JobSpec};

    use super::*;

    fn job(id: u64, outcome: Option<FinalOutcome>) -> JobView {
        JobView {
            state: JobState::Completed,
            outcome,
            ..JobView::new(JobId(id), Arc::new(JobSpec::default()))
        }
    }

    #[test]
    fn list_of_an_array_is_not_counted_from_cluster_totals() {
        let teams = TeamFilter::default();
        let one_array = JobFilter {
            array: Some(JobId(7)),
            ..JobFilter::default()
        };
        assert!(is_unfiltered(&JobFilter::default(), &teams));
        assert!(!is_unfiltered(&one_array, &teams));
    }

    #[test]
    fn table_ends_with_the_most_recently_finished_job() {
        let ended = |id, at_ms| JobView {
            ended_ms: Some(at_ms),
            ..job(id, Some(FinalOutcome::Completed))
        };
        let running = |id| JobView {
            state: JobState::Running,
            ..job(id, None)
        };
        let mut jobs = [
            running(9),
            running(2),
            ended(8, 50),
            ended(7, 70),
            ended(6, 60),
        ];
        sort_finished_last(&mut jobs);
        assert_eq!(jobs.map(|job| job.id.0), [9, 2, 8, 6, 7]);
    }
}
