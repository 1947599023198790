//! `berth-kube`: the shell around [`berth_pods::Bridge`]. It watches Kubernetes, asks the leader, and makes the calls that follow.

mod lease;
mod run;
mod watches;
mod writes;

use std::io::IsTerminal;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use berth_client::address::Sources;
use berth_pods::Settings;
use berth_types::pods::PodQuery;
use clap::Parser;
use k8s_openapi::api::core::v1::Namespace;
use tokio::signal::unix::{SignalKind, signal};
use tracing_subscriber::EnvFilter;

/// For one call, to either side.
const TIMEOUT: Duration = Duration::from_secs(15);
/// Before a call that has failed is made again.
const PAUSE: Duration = Duration::from_secs(1);

/// Schedules Kubernetes' pods on a cluster of Berth. It finds Kubernetes as kubectl does, or from inside a pod.
#[derive(Parser)]
#[command(version)]
struct Args {
    /// The masters, as host:port with commas between; default: BERTH_ADDR, or as for `berth`
    #[arg(long)]
    addr: Option<String>,
    /// The directory of a cluster of `berth up`; default: BERTH_DIR
    #[arg(long, conflicts_with = "addr")]
    dir: Option<PathBuf>,
    /// The directory of a certificate with the role `bridge`; default: BERTH_TLS_DIR
    #[arg(long, value_name = "DIR")]
    tls_dir: Option<PathBuf>,
    /// The schedulerName of Berth's pods; may be repeated
    #[arg(long, value_name = "NAME", default_values_t = Settings::default().scheduler_names)]
    scheduler_name: Vec<String>,
    /// The extended resource that counts whole GPUs; may be repeated
    #[arg(long, value_name = "NAME", default_values_t = Settings::default().gpu_resources)]
    gpu_resource: Vec<String>,
    /// The DeviceClass of whole GPUs
    #[arg(long, value_name = "NAME", default_value_t = Settings::default().device_class)]
    device_class: String,
    /// The DRA driver that publishes them
    #[arg(long, value_name = "NAME", default_value_t = Settings::default().driver)]
    driver: String,
    /// The Lease for leader election among bridges, in the namespace of the context or pod
    #[arg(long, value_name = "NAME", default_value = "berth-kube")]
    lease: String,
    /// Another bridge takes over if the Lease is not renewed for this long
    #[arg(long, value_name = "TIME", default_value = "15s", value_parser = humantime::parse_duration)]
    lease_duration: Duration,
    /// Make the masters forget all pods and kubelets, and exit. Stop all bridges and their pods first
    #[arg(long)]
    forget: bool,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    let args = Args::parse();
    // Errors of calls are told where they are handled.
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| "info,kube=off".into());
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(std::io::stderr)
        .with_ansi(std::io::stderr().is_terminal())
        .init();
    match serve(args).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            tracing::error!("{error:#}");
            ExitCode::FAILURE
        }
    }
}

fn with_hint(error: berth_client::Error) -> anyhow::Error {
    use berth_client::Error::{Api, Failed, Invalid, NotFound, Unreachable};
    match &error {
        Api(own) if !own.hint.is_empty() => anyhow!("{error}; hint: {}", own.hint),
        Failed { hint, .. } | Invalid { hint, .. } | NotFound { hint, .. } => {
            anyhow!("{error}; hint: {hint}")
        }
        Unreachable { .. } => anyhow!("{error}; hint: --addr names the masters"),
        _ => error.into(),
    }
}

async fn serve(args: Args) -> Result<()> {
    ensure!(
        (1..=3_600).contains(&args.lease_duration.as_secs()),
        "--lease-duration: give a time from 1s to 1h"
    );
    let address = Sources::of_process(args.addr, args.dir, args.tls_dir)
        .resolve()
        .map_err(with_hint)?;
    let berth = address.client(TIMEOUT).map_err(with_hint)?;
    if args.forget {
        return forget(&berth).await.map_err(with_hint);
    }
    let mut config = kube::Config::infer()
        .await
        .map_err(|error| anyhow!("{error}; hint: set KUBECONFIG, or run in a pod"))?;
    tracing::info!(kubernetes = %config.cluster_url, masters = address.masters.join(","), "starts");
    // A write is decided anew, not repeated.
    config.default_retry = false;
    let kube = kube::Client::try_from(config)?;
    let mut lease = lease::Lease::new(&kube, args.lease, args.lease_duration);
    let ends = std::rc::Rc::clone(&lease.ends);
    let mut terminate = signal(SignalKind::terminate())?;
    tokio::spawn(berth_tls::keep_fresh(berth.dialler(), move || {
        address.masters.clone()
    }));
    let work = async {
        let settings = Settings {
            cluster: cluster_of(&kube).await?,
            scheduler_names: args.scheduler_name,
            gpu_resources: args.gpu_resource,
            device_class: args.device_class,
            driver: args.driver,
            ..Settings::default()
        };
        loop {
            tracing::info!("waits for the lease");
            lease.until(true).await;
            tracing::info!("holds the lease");
            tokio::select! {
                () = lease.until(false) => tracing::warn!("another bridge has taken the lease"),
                error = run::run(&kube, &berth, settings.clone(), &ends) => return Err(error),
            }
        }
    };
    let result = tokio::select! {
        result = work => result,
        _ = terminate.recv() => Ok(()),
        _ = tokio::signal::ctrl_c() => Ok(()),
    };
    lease.release().await;
    result
}

/// Kubernetes has no id of its own, and this namespace lasts as long as it does.
async fn cluster_of(kube: &kube::Client) -> Result<String> {
    let api = kube::Api::<Namespace>::all(kube.clone());
    loop {
        match tokio::time::timeout(TIMEOUT, api.get("kube-system")).await {
            Ok(Ok(own)) => return own.metadata.uid.context("kube-system has no UID"),
            Ok(Err(error)) => tracing::warn!("cannot ask Kubernetes: {}", writes::words(&error)),
            Err(_) => tracing::warn!("Kubernetes does not answer"),
        }
        tokio::time::sleep(2 * PAUSE).await;
    }
}

async fn forget(berth: &berth_client::Client) -> Result<(), berth_client::Error> {
    // A job may have been placed meanwhile.
    for _ in 0..3 {
        for report in berth_pods::forget(&berth.list_pods(PodQuery::default()).await?) {
            berth.report_pods(&report).await?;
        }
    }
    tracing::info!("the masters have forgotten all pods and kubelets");
    Ok(())
}
