//! Made-up jobs of every kind, and the requests of a made-up service.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use berth_api::GatewayReport;
use berth_api::gateway::{Answered, Counts};
use berth_client::Client;
use berth_job::jobfile::{self, Format};
use berth_types::{GroupSpec, JobSpec, JobState, MILLI, Resources, ServiceName};
use futures_util::{StreamExt, TryStreamExt, stream};

use super::{MARK, TEAMS, chance};
use crate::failure::Failure;
use crate::show::time::now_ms;

/// Job files, one after the other.
const FIRST: &str = include_str!("first.txt");
const NAMES: [&str; 8] = [
    "pretrain", "finetune", "distill", "eval", "ablation", "embed", "rlhf", "probe",
];
/// Workers and the GPUs of each.
const SIZES: [(u32, u32); 8] = [
    (1, 1),
    (1, 1),
    (1, 2),
    (1, 2),
    (1, 4),
    (1, 4),
    (1, 8),
    (2, 8),
];
const SERVICE: (&str, &str) = ("language", "demo-chat");
const AT_ONCE: usize = 64;

/// On a large cluster, jobs are as long as real ones.
fn job(number: u64, nodes: u32) -> JobSpec {
    let pick = |what: u64, count: usize| (chance(number, what) * count as f64) as usize;
    let (workers, gpus) = SIZES[pick(1, SIZES.len())];
    let seconds = (20.0 + 500.0 * chance(number, 2).powi(2)) * f64::from((nodes / 100).max(1));
    let percent = [97, 95, 92, 90, 85, 70, 45, 8][pick(3, 8)];
    let team = TEAMS[pick(4, TEAMS.len())];
    let mut spec = JobSpec {
        name: format!("demo-{}", NAMES[pick(5, NAMES.len())]),
        user: team.to_owned(),
        queue: if pick(6, 3) == 0 {
            "product"
        } else {
            "research"
        }
        .to_owned(),
        groups: vec![GroupSpec {
            command: vec![
                MARK.to_owned(),
                format!("{seconds:.0}"),
                percent.to_string(),
            ],
            min_workers: workers,
            max_workers: workers,
            resources: Resources {
                milligpu: gpus * MILLI,
                ..Resources::default()
            },
            node_labels: BTreeMap::from([(MARK.to_owned(), "yes".to_owned())]),
            ..GroupSpec::default()
        }],
        ..JobSpec::default()
    };
    spec.checkpoint.dir = format!("/{MARK}");
    spec
}

fn requests(seconds: f64) -> GatewayReport {
    let load = 40.0 + 25.0 * (now_ms() as f64 / 100_000.0).sin() + 8.0 * chance(now_ms(), 0);
    let requests = (load * seconds) as u32;
    GatewayReport {
        counts: vec![Counts {
            service: ServiceName {
                user: SERVICE.0.to_owned(),
                name: SERVICE.1.to_owned(),
            },
            requests,
            missed: u32::from(chance(now_ms(), 1) < 0.1),
            answered: vec![Answered {
                requests,
                late: 0,
                busy_us: u64::from(requests) * 80_000,
            }],
            ..Counts::default()
        }],
        ..GatewayReport::default()
    }
}

async fn submit_first(client: &Client) -> Result<(), Failure> {
    for text in FIRST.split("\n---\n") {
        let document = jobfile::parse(text.as_bytes(), Format::Toml);
        let document = document.map_err(|faults| Failure::JobFile {
            file: MARK.into(),
            faults,
        })?;
        let workflow = crate::submitter::read_document(
            document,
            &[],
            MARK,
            (MARK.into(), None),
            Path::new("/").into(),
        )?;
        match &workflow.jobs[..] {
            [one] => drop(client.submit_new(&one.spec).await?),
            _ => drop(client.submit_workflow(None, &workflow).await?),
        }
    }
    Ok(())
}

/// Never ends well.
pub(super) async fn keep_coming(client: &Client, nodes: u32, jobs: u32) -> Result<(), Failure> {
    submit_first(client).await?;
    let (mut made, every) = (0, Duration::from_secs((nodes / 1_000).max(1).into()));
    for turn in 0u64.. {
        let counts = client.status().await?.jobs.into_iter();
        let open =
            counts.filter(|(state, _)| matches!(state, JobState::Pending | JobState::Running));
        let open: u64 = open.map(|(_, count)| count).sum();
        let more = u64::from(jobs).saturating_sub(if turn == 0 { 0 } else { open });
        let submit = |number| async move { client.submit_new(&job(number, nodes)).await.map(drop) };
        let all = stream::iter(made..made + more).map(submit);
        all.buffer_unordered(AT_ONCE).try_collect::<()>().await?;
        made += more;
        client
            .route(&GatewayReport {
                serial: turn + 1,
                ..requests(every.as_secs_f64())
            })
            .await?;
        tokio::time::sleep(every).await;
    }
    Ok(())
}
