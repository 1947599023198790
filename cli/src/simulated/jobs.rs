//! Generates the demo's simulated jobs, and the traffic of its simulated service.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use berth_api::GatewayReport;
use berth_api::gateway::{BucketStats, RequestCounts};
use berth_client::Client;
use berth_job::jobfile::{self, JobFileFormat};
use berth_types::{GroupSpec, JobSpec, JobState, MILLI, ServiceName, WorkerResources};
use futures_util::{StreamExt, TryStreamExt, stream};

use super::{DEMO_USERS, MARKER, pseudo_random};
use crate::failure::CliError;
use crate::show::time::now_ms;

/// Job files separated by `---` lines.
const INITIAL_JOB_FILES: &str = include_str!("first.txt");
const NAMES: [&str; 8] = [
    "pretrain", "finetune", "distill", "eval", "ablation", "embed", "rlhf", "probe",
];
/// Job sizes as (workers, GPUs per worker).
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
const SERVICE_USER: &str = "language";
const SERVICE_NAME: &str = "demo-chat";
const SUBMIT_CONCURRENCY: usize = 64;

/// Derives a job from its number. Run times grow with the cluster, up to realistic lengths.
fn random_job(number: u64, nodes: u32) -> JobSpec {
    let pick = |salt: u64, count: usize| (pseudo_random(number, salt) * count as f64) as usize;
    let (workers, gpus) = SIZES[pick(1, SIZES.len())];
    let seconds =
        (20.0 + 500.0 * pseudo_random(number, 2).powi(2)) * f64::from((nodes / 100).max(1));
    let utilisation = [97, 95, 92, 90, 85, 70, 45, 8][pick(3, 8)];
    let user = DEMO_USERS[pick(4, DEMO_USERS.len())];
    let mut spec = JobSpec {
        name: format!("demo-{}", NAMES[pick(5, NAMES.len())]),
        user: user.to_owned(),
        queue: if pick(6, 3) == 0 {
            "product"
        } else {
            "research"
        }
        .to_owned(),
        groups: vec![GroupSpec {
            command: vec![
                MARKER.to_owned(),
                format!("{seconds:.0}"),
                utilisation.to_string(),
            ],
            min_workers: workers,
            max_workers: workers,
            resources: WorkerResources {
                milligpu: gpus * MILLI,
                ..WorkerResources::default()
            },
            node_labels: BTreeMap::from([(MARKER.to_owned(), "yes".to_owned())]),
            ..GroupSpec::default()
        }],
        ..JobSpec::default()
    };
    spec.checkpoint.dir = format!("/{MARKER}");
    spec
}

fn traffic_report(seconds: f64) -> GatewayReport {
    let load = 40.0 + 25.0 * (now_ms() as f64 / 100_000.0).sin() + 8.0 * pseudo_random(now_ms(), 0);
    let requests = (load * seconds) as u32;
    GatewayReport {
        counts: vec![RequestCounts {
            service: ServiceName {
                user: SERVICE_USER.to_owned(),
                name: SERVICE_NAME.to_owned(),
            },
            requests,
            missed: u32::from(pseudo_random(now_ms(), 1) < 0.1),
            answered: vec![BucketStats {
                requests,
                late: 0,
                busy_us: u64::from(requests) * 80_000,
            }],
            ..RequestCounts::default()
        }],
        ..GatewayReport::default()
    }
}

async fn submit_initial(client: &Client) -> Result<(), CliError> {
    for text in INITIAL_JOB_FILES.split("\n---\n") {
        let document = jobfile::parse(text.as_bytes(), JobFileFormat::Toml);
        let document = document.map_err(|errors| CliError::JobFile {
            file: MARKER.into(),
            errors,
        })?;
        let workflow = crate::submitter::read_document(
            document,
            &[],
            MARKER,
            (MARKER.into(), None),
            Path::new("/").into(),
        )?;
        match &workflow.jobs[..] {
            [job] => drop(client.submit_new(&job.spec).await?),
            _ => drop(client.submit_workflow(None, &workflow).await?),
        }
    }
    Ok(())
}

/// Keeps about `jobs` jobs unfinished. Returns only on error.
pub(super) async fn submit_continuously(
    client: &Client,
    nodes: u32,
    jobs: u32,
) -> Result<(), CliError> {
    submit_initial(client).await?;
    let mut submitted = 0;
    let interval = Duration::from_secs((nodes / 1_000).max(1).into());
    for round in 0u64.. {
        let counts = client.status().await?.jobs.into_iter();
        let unfinished =
            counts.filter(|(state, _)| matches!(state, JobState::Pending | JobState::Running));
        let unfinished: u64 = unfinished.map(|(_, count)| count).sum();
        let missing = u64::from(jobs).saturating_sub(if round == 0 { 0 } else { unfinished });
        let submit = |number| async move {
            client
                .submit_new(&random_job(number, nodes))
                .await
                .map(drop)
        };
        let submissions = stream::iter(submitted..submitted + missing).map(submit);
        submissions
            .buffer_unordered(SUBMIT_CONCURRENCY)
            .try_collect::<()>()
            .await?;
        submitted += missing;
        client
            .route(&GatewayReport {
                serial: round + 1,
                ..traffic_report(interval.as_secs_f64())
            })
            .await?;
        tokio::time::sleep(interval).await;
    }
    Ok(())
}
