//! Looking at jobs: `jobs`, `job`, `why` and `workflow`; and the exit code for the end of one.

use std::io::{IsTerminal, Write};

use berth_client::Client;
use berth_client::lookup::{Teams, find, is_hidden, page_of};
use berth_job::summary::{state_from, state_word};
use berth_types::{JobFilter, JobId, JobState, JobView, MAX_PAGE};

use super::cause;
use crate::args::Jobs;
use crate::console::note;
use crate::context::Context;
use crate::failure::{Failure, Outcome, exit};
use crate::show::job::detail;
use crate::show::time::now_ms;
use crate::show::{Format, View, cluster, job, ledger, metrics, workflow};

/// Most jobs in a list, unless something is said.
const DEFAULT_LIMIT: u32 = 100;
/// Where running jobs would fill a table, this part of it is kept for those that start next.
const NEXT_PART: u32 = 10;
/// How many pages are looked through to say how many jobs a list leaves out.
const COUNTED_PAGES: u32 = 5;
/// Clears the terminal and goes to its upper left corner.
const CLEAR: &str = "\x1b[2J\x1b[H";

/// `berth jobs`.
pub(crate) async fn list(context: &Context, args: &Jobs) -> Outcome {
    let client = context.client()?;
    let mut filter = filter(context, args)?;
    let teams = &match &args.team {
        Some(name) => Teams::below(&client, name).await?,
        None => Teams::default(),
    };
    if context.screen.format == Format::Csv && args.limit.is_none() {
        // A table has no place to say that there is more.
        filter.limit = u32::MAX;
    }
    if context.screen.format == Format::Name && args.limit.is_none() && !args.watch {
        return names(context, &client, filter, teams).await;
    }
    let for_people = context.screen.for_people();
    // People come for a sweep's results. Scripts may wait for its list to be empty.
    let is_table = for_people || context.screen.format == Format::Csv;
    filter.finished |= is_table && filter.array.is_some() && filter.states.is_empty();
    loop {
        // People look for what runs first; scripts sort for themselves, and get the newest first as ever.
        let (mut jobs, next) = match for_people && filter.states.is_empty() {
            true => page_for_people(&client, &filter, teams).await?,
            false => page_of(&client, &filter, teams).await?,
        };
        if for_people {
            newest_end_last(&mut jobs);
        }
        let view = job::list(&context.screen, &jobs, next, now_ms());
        if args.watch && for_people && std::io::stdout().is_terminal() {
            std::io::stdout().lock().write_all(CLEAR.as_bytes())?;
        }
        context.screen.print_item_or_page(&view, args.watch)?;
        if for_people && !args.watch {
            tell_what_is_left_out(&client, &filter, teams, jobs.len(), next).await?;
        }
        if for_people && !args.watch && metrics::has_more(&context.screen, &jobs) {
            note("there are more metrics: add -o wide");
        }
        if !args.watch {
            return Ok(0);
        }
        tokio::time::sleep(args.interval).await;
    }
}

/// All ids, such as for `berth cancel`. A page is printed before the next is asked for: there may be a million.
async fn names(
    context: &Context,
    client: &Client,
    mut filter: JobFilter,
    teams: &Teams,
) -> Outcome {
    filter.limit = MAX_PAGE;
    loop {
        let (jobs, next) = teams.list(client, &filter).await?;
        let view = job::list(&context.screen, &jobs, next, now_ms());
        context.screen.print(&view)?;
        if next.is_none() {
            return Ok(0);
        }
        filter.page_token = next;
    }
}

/// Puts finished jobs behind the others, and the one that ended last at the end.
fn newest_end_last(jobs: &mut [JobView]) {
    jobs.sort_by_key(|job| (job.state.is_final(), job.ended_ms));
}

/// Says on standard error how many jobs are not in the list, and how to see them.
async fn tell_what_is_left_out(
    client: &Client,
    filter: &JobFilter,
    teams: &Teams,
    shown: usize,
    next: Option<u64>,
) -> Result<(), Failure> {
    if let Some(array) = filter.array
        && let Some(told) = client.job(array).await?.array
        && told.pending > 0
    {
        note(&format!(
            "{} elements are pending, and not all are listed yet: see `berth job {array}`",
            told.pending
        ));
    }
    let is_full = next.is_some() || shown >= filter.limit as usize;
    if is_full {
        let (left, or_more) = left_out(client, filter, teams, shown).await?;
        if left > 0 {
            let or_more = if or_more { " or more" } else { "" };
            let page = next.map_or(String::new(), |token| format!(" or --page-token {token}"));
            let limit = shown as u64 + left;
            note(&format!(
                "{left}{or_more} jobs are left out: add --limit {limit}{page}"
            ));
        } else if or_more {
            note("more jobs may be left out: raise --limit");
        }
    }
    if is_plain(filter, teams) && !filter.finished && std::io::stdout().is_terminal() {
        let counts = client.status().await?.jobs;
        let finished: u64 = JobState::OVER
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

/// True if every job is wanted, finished ones perhaps excepted.
fn is_plain(filter: &JobFilter, teams: &Teams) -> bool {
    let texts = [&filter.user, &filter.queue, &filter.name_prefix];
    teams.are_all() && filter.states.is_empty() && texts.iter().all(|text| text.is_none())
}

/// How many jobs that are wanted are not shown, and whether there may be more than that.
async fn left_out(
    client: &Client,
    filter: &JobFilter,
    teams: &Teams,
    shown: usize,
) -> Result<(u64, bool), Failure> {
    let without_those = |count: u64| count.saturating_sub(shown as u64);
    if is_plain(filter, teams) && filter.page_token.is_none() {
        let counts = client.status().await?.jobs;
        let wanted = counts
            .iter()
            .filter(|(state, _)| filter.finished || !state.is_final());
        return Ok((without_those(wanted.map(|(_, n)| n).sum()), false));
    }
    let mut rest = JobFilter {
        limit: MAX_PAGE,
        ..filter.clone()
    };
    let mut count = 0;
    for _ in 0..COUNTED_PAGES {
        let (jobs, next) = teams.list(client, &rest).await?;
        count += jobs.len() as u64;
        if next.is_none() {
            return Ok((without_those(count), false));
        }
        rest.page_token = next;
    }
    Ok((without_those(count), true))
}

fn filter(context: &Context, args: &Jobs) -> Result<JobFilter, Failure> {
    let mut states = Vec::new();
    for text in &args.state {
        states.push(state_from(text).ok_or_else(|| {
            Failure::usage(
                format!("`{text}` is not a job state"),
                "pending, starting, running, stopping, fencing, completed, failed, cancelled or timed_out; \
                 or PD, CF, R, CG, FN, CD, F, CA, TO",
            )
        })?);
    }
    Ok(JobFilter {
        // Who asks for a final state wants finished jobs.
        finished: args.all || states.iter().any(|s| s.is_final()),
        states,
        user: args
            .user
            .clone()
            .or_else(|| args.me.then(|| context.user())),
        queue: args.queue.clone(),
        name_prefix: args.name.clone(),
        page_token: args.page_token,
        limit: args.limit.unwrap_or(DEFAULT_LIMIT),
        array: args.array.map(JobId),
        in_turn: context.screen.for_people(),
        ..JobFilter::default()
    })
}

/// Jobs that are placed, then those that wait in the order of their turn, then finished ones if they are wanted. A page after the
/// first has none that are placed.
async fn page_for_people(
    client: &Client,
    filter: &JobFilter,
    teams: &Teams,
) -> Result<(Vec<JobView>, Option<u64>), Failure> {
    let placed = JobFilter {
        states: JobState::PLACED.into(),
        finished: false,
        in_turn: false,
        ..filter.clone()
    };
    let is_first = filter.page_token.is_none();
    let mut all = match is_first {
        true => page_of(client, &placed, teams).await?.0,
        false => Vec::new(),
    };
    let seen = u32::try_from(all.len()).unwrap_or(u32::MAX);
    let Some(left @ 1..) = filter.limit.checked_sub(seen) else {
        // A token would say where to go on among those that are placed, and nobody could tell.
        let next = JobFilter {
            states: vec![JobState::Pending],
            finished: false,
            limit: (filter.limit / NEXT_PART).max(1),
            ..filter.clone()
        };
        let (mut next, _) = page_of(client, &next, teams).await?;
        next.retain(|job| all.iter().all(|known| known.id != job.id));
        all.truncate(all.len().saturating_sub(next.len()).max(1));
        all.extend(next);
        all.truncate(filter.limit as usize);
        return Ok((all, None));
    };
    let mut states = vec![JobState::Pending];
    states.extend(JobState::OVER.into_iter().filter(|_| filter.finished));
    let others = JobFilter {
        states,
        limit: left,
        ..filter.clone()
    };
    let (mut more, next) = page_of(client, &others, teams).await?;
    // One may have ended, or lost its place, since the first question.
    more.retain(|job| all.iter().all(|known| known.id != job.id));
    if is_first {
        // And one that got its place between both is in neither answer.
        let mut late = page_of(client, &placed, teams).await?.0;
        late.retain(|job| all.iter().chain(&more).all(|known| known.id != job.id));
        all.splice(0..0, late);
    }
    all.extend(more);
    Ok((all, next))
}

/// `berth job ID`.
pub(crate) async fn show(context: &Context, id: &str, with_ledger: bool) -> Outcome {
    let client = context.client()?;
    let job = find(&client, id).await?;
    let view = match with_ledger {
        true => ledger::of_job(&context.screen, &client.ledger(job.id).await?),
        false => detail(&context.screen, &job, now_ms()),
    };
    print_with_cause(context, &client, view, Some(&job).filter(|_| !with_ledger)).await
}

async fn print_with_cause(
    context: &Context,
    client: &Client,
    mut view: View,
    job: Option<&JobView>,
) -> Outcome {
    if let Some(job) = job.filter(|job| {
        context.screen.for_people() && !is_hidden(job) && job.state != JobState::Completed
    }) {
        view.text += &cause::text(client, job).await;
    }
    context.screen.print(&view)?;
    Ok(0)
}

/// `berth why ID`.
pub(crate) async fn why(context: &Context, id: &str, placed: bool) -> Outcome {
    let client = context.client()?;
    let job = find(&client, id).await?;
    let view = if placed {
        cluster::placed(&job).ok_or_else(|| {
            Failure::local(
                format!(
                    "job {} is {} and holds no node",
                    job.id,
                    state_word(job.state)
                ),
                format!("ask without --placed, or look at `berth job {}`", job.id),
            )
        })?
    } else {
        cluster::why(&client.why(job.id).await?)
    };
    print_with_cause(context, &client, view, Some(&job).filter(|_| !placed)).await
}

/// `berth workflow ID`.
pub(crate) async fn workflow(context: &Context, id: &str) -> Outcome {
    let client = context.client()?;
    let job = find(&client, id).await?;
    let name = &job.spec.starts.workflow;
    if name.is_empty() {
        return Err(Failure::Named {
            what: format!("job {} is not part of a workflow", job.id),
            hint: "a job file with several [jobs.NAME] makes a workflow".to_owned(),
        });
    }
    let mut filter = JobFilter {
        workflow: Some(name.clone()),
        finished: true,
        limit: MAX_PAGE,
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
    context
        .screen
        .print(&workflow::view(&context.screen, &jobs, now_ms()))?;
    Ok(0)
}

/// The exit code that stands for a job's end.
pub(crate) fn exit_code(job: &JobView) -> u8 {
    use berth_types::Outcome as End;
    match &job.outcome {
        Some(End::Completed) => 0,
        Some(End::Failed { code: -1 }) => exit::NOT_STARTED,
        // Codes have eight bits; one that would look like success does not.
        Some(End::Failed { code }) => match u8::try_from(code & 0xff) {
            Ok(0) | Err(_) => exit::FAILED,
            Ok(code) => code,
        },
        Some(End::Cancelled) => exit::CANCELLED,
        Some(End::TimedOut) => exit::TIMED_OUT,
        Some(End::NodeLost | End::Rejected) | None => exit::NO_CODE,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use berth_types::{JobSpec, JobState, Outcome as End};

    use super::*;

    fn job(id: u64, name: &str, outcome: Option<End>) -> JobView {
        let spec = JobSpec {
            name: name.into(),
            ..JobSpec::default()
        };
        JobView {
            state: JobState::Completed,
            outcome,
            ..JobView::new(JobId(id), Arc::new(spec))
        }
    }

    #[test]
    fn the_job_s_end_becomes_an_exit_code() {
        for (outcome, code) in [
            (Some(End::Completed), 0),
            (Some(End::Failed { code: 3 }), 3),
            (Some(End::Failed { code: 137 }), 137),
            (Some(End::Failed { code: -1 }), 126),
            (Some(End::Failed { code: 256 }), 1),
            (Some(End::Cancelled), 143),
            (Some(End::TimedOut), 124),
            (Some(End::NodeLost), 125),
            (Some(End::Rejected), 125),
            (None, 125),
        ] {
            assert_eq!(exit_code(&job(1, "a", outcome)), code, "{outcome:?}");
        }
    }

    #[test]
    fn a_table_ends_with_the_job_that_ended_last() {
        let ended = |id, at_ms| JobView {
            ended_ms: Some(at_ms),
            ..job(id, "a", Some(End::Completed))
        };
        let runs = |id| JobView {
            state: JobState::Running,
            ..job(id, "a", None)
        };
        let mut jobs = [runs(9), runs(2), ended(8, 50), ended(7, 70), ended(6, 60)];
        newest_end_last(&mut jobs);
        assert_eq!(jobs.map(|job| job.id.0), [9, 2, 8, 6, 7]);
    }
}
