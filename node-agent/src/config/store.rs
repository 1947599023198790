//! The `[store]` section: the node cache for images, uploads and datasets.

use std::path::{Path, PathBuf};
use std::time::Duration;

use berth_config::ConfigSection;

use crate::launch::container::ContainerRuntime;

/// Enough for a few images of common frameworks, and some data.
const DEFAULT_SIZE_BYTES: u64 = 100 << 30;
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(6 * 3600);
const SHIPPED_SCRIPT: &str = include_str!("../../../deploy/fetch-dataset");

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CacheConfig {
    pub dir: PathBuf,
    /// The capacity of the store.
    pub size_bytes: u64,
    /// How long an unused image, dataset or environment stays. `None` selects the default.
    pub keep_for: Option<Duration>,
    /// The account that pulls and fetches run under if the agent is root.
    pub account: String,
    /// The container runtime, if any.
    pub(crate) runtime: Option<ContainerRuntime>,
    /// Program that fetches a dataset. Its arguments are a path or URL and an empty directory.
    pub fetch_dataset: Option<String>,
    /// Whether the agent reads `s3://` datasets itself, instead of passing them to `fetch_dataset`.
    pub s3_datasets: bool,
    /// Time limit for one pull or fetch.
    pub timeout: Duration,
}

pub(super) fn read(root: &mut ConfigSection<'_>, data_dir: &Path) -> CacheConfig {
    let mut table = root.table("store");
    let runtime = match table.text("runtime").as_deref() {
        None | Some("auto") => ContainerRuntime::detect(),
        Some("off") => None,
        Some(name) => {
            let found = ContainerRuntime::find(name);
            if found.is_none() {
                let message = format!("`{name}` is not an installed runtime");
                let hint = "\"auto\", \"off\", or the name or path of apptainer, podman or enroot";
                table.add_error("runtime", message, hint);
            }
            found
        }
    };
    let fetch_dataset = table.absolute_path("fetch_dataset");
    // The operator's own program may fetch S3, with credentials that users lack.
    let s3_datasets = table
        .flag("s3_datasets")
        .unwrap_or_else(|| fetch_dataset.as_deref().is_none_or(is_shipped_script));
    CacheConfig {
        dir: table
            .absolute_path("dir")
            .map_or_else(|| data_dir.join("store"), PathBuf::from),
        size_bytes: table.bytes("size").unwrap_or(DEFAULT_SIZE_BYTES),
        keep_for: table.duration("keep_for"),
        account: table
            .non_empty_text("account")
            .unwrap_or_else(|| "nobody".to_owned()),
        runtime,
        fetch_dataset,
        s3_datasets,
        timeout: table.duration("timeout").unwrap_or(DEFAULT_TIMEOUT),
    }
}

fn is_shipped_script(program: &str) -> bool {
    std::fs::read_to_string(program).is_ok_and(|text| text == SHIPPED_SCRIPT)
}
