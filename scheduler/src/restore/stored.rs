//! Finds a backup in an object store, and downloads it.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, bail, ensure};
use berth_object_store::{FileTransfer, StoreClient};
use berth_raft_store::StoreError;
use berth_state::codec;
use berth_types::object_store::setting;
use berth_types::{SecretValue, StoreAccess, StoreCredentials, StoreUrl, TaskSecret};

use crate::MasterConfig;
use crate::backups::names::{BACKUP_SUFFIX, BACKUPS_DIR, is_series_name};
use crate::backups::series::BackupSeries;

/// A downloaded backup with a valid checksum.
pub(super) struct StoredBackup {
    pub(super) series: BackupSeries,
    pub(super) url: StoreUrl,
    pub(super) file: PathBuf,
    /// Finished and unfinished ones.
    jobs: u64,
    secrets: usize,
}

/// `None` if `backup` names a file outside any store.
pub(super) fn store_url(backup: &Path) -> Result<Option<StoreUrl>> {
    let mut text = backup.to_string_lossy().into_owned();
    if !text.contains("://") {
        let Ok(path) = backup.canonicalize() else {
            return Ok(None);
        };
        text = path.to_string_lossy().into_owned();
        let is_in_series =
            text.ends_with(BACKUP_SUFFIX) && text.rsplit('/').nth(1).is_some_and(is_series_name);
        if !path.is_dir() && !is_in_series {
            return Ok(None);
        }
    }
    match StoreUrl::parse(&text) {
        Ok(url) => Ok(Some(url)),
        Err(error) => bail!(
            "the backup's URL: {error}; write s3://BUCKET/PREFIX, and put the endpoint and keys into AWS_* variables"
        ),
    }
}

/// The configuration's settings if it has this bucket, or else those of the `AWS_*` variables.
fn credentials(url: &StoreUrl, config: Option<&MasterConfig>) -> Result<StoreCredentials, String> {
    let mut access = StoreAccess::site("");
    if url.bucket().is_none() {
        return access.credentials();
    }
    if let Some(backups) = config.and_then(|config| config.backups.as_ref())
        && backups.url.bucket() == url.bucket()
    {
        return backups.connection.credentials();
    }
    for name in setting::ALL {
        let mut value = std::env::var(name).unwrap_or_default();
        if value.is_empty() {
            continue;
        }
        if name == setting::CA_BUNDLE {
            value = fs::read_to_string(&value)
                .map_err(|error| format!("cannot read the file that {name} names: {error}"))?;
        }
        access.settings.push(TaskSecret {
            name: name.to_owned(),
            value: Ok(SecretValue(value.into_bytes())),
        });
    }
    let credentials = access.credentials()?;
    if credentials.access_key_id.is_empty() && credentials.endpoint.is_empty() {
        return Err(format!(
            "there are no keys for {url}; pass its master's `--config`, or set AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, and AWS_REGION or AWS_ENDPOINT_URL"
        ));
    }
    Ok(credentials)
}

/// Downloads into `scratch` the backup at `url`, or the newest valid one below it.
pub(super) fn fetch(
    url: &StoreUrl,
    config: Option<&MasterConfig>,
    scratch: &Path,
    warnings: &mut Vec<String>,
) -> Result<StoredBackup> {
    let store = StoreClient::open(url, &credentials(url, config).map_err(anyhow::Error::msg)?)?;
    if url.key().ends_with(BACKUP_SUFFIX)
        && let Some((parent, _)) = url.to_string().rsplit_once('/')
    {
        let series = BackupSeries {
            store,
            url: StoreUrl::parse(parent)?,
        };
        return download(&series, url, &scratch.join("backup"))?
            .ok_or_else(|| anyhow!("{url} is damaged, or no backup; name another"));
    }

    let mut found = Vec::new();
    for (number, url) in series_urls(&store, url)?.into_iter().enumerate() {
        let series = BackupSeries {
            store: store.clone(),
            url,
        };
        found.extend(newest_valid(
            &series,
            &scratch.join(number.to_string()),
            warnings,
        )?);
    }
    // Masters that start on empty disks found a new cluster, which makes backups too.
    let is_used = |backup: &StoredBackup| backup.jobs > 0 || backup.secrets > 0;
    if found.iter().any(is_used) {
        for empty in found.iter().filter(|backup| !is_used(backup)) {
            warnings.push(format!(
                "skipped {}, whose cluster is empty",
                empty.series.url
            ));
        }
        found.retain(is_used);
    }
    if found.len() > 1 {
        let lines: Vec<String> = found
            .iter()
            .map(|backup| format!("  {} (jobs: {})", backup.url, backup.jobs))
            .collect();
        bail!(
            "{url} has backups of several clusters, or from before and after a restore; name one of their newest:\n{}",
            lines.join("\n")
        );
    }
    let hint = match url.bucket() {
        Some(_) => {
            "name the `url` of the masters' `[backups]` or `[object_store]`, or an object that ends in .backup"
        }
        None => "`berth backup FILE --data-dir DIR` makes one from a master's data directory",
    };
    found
        .pop()
        .ok_or_else(|| anyhow!("{url} holds no backup; {hint}"))
}

/// `url` is a series, the directory of all series, or the store's root.
fn series_urls(store: &StoreClient, url: &StoreUrl) -> Result<Vec<StoreUrl>> {
    let last_segment = url.key().rsplit('/').next().unwrap_or_default();
    if is_series_name(last_segment) {
        return Ok(vec![url.clone()]);
    }
    let mut parents = vec![url.join(BACKUPS_DIR)?];
    if last_segment == BACKUPS_DIR {
        parents.push(url.clone());
    }
    let mut urls = Vec::new();
    for parent in parents {
        for name in store.list_directories(&parent)? {
            if is_series_name(&name) {
                urls.push(parent.join(&name)?);
            }
        }
    }
    Ok(urls)
}

/// Only damage leads to an older backup: an outage is an error. `None` if the series has no backups.
fn newest_valid(
    series: &BackupSeries,
    file: &Path,
    warnings: &mut Vec<String>,
) -> Result<Option<StoredBackup>> {
    let names = series.list()?.backups;
    for name in names.iter().rev() {
        let url = series.backup_url(*name)?;
        match download(series, &url, file)? {
            Some(backup) => return Ok(Some(backup)),
            None => warnings.push(format!("skipped {url}, which is damaged")),
        }
    }
    ensure!(
        names.is_empty(),
        "all backups in {} are damaged; name one elsewhere",
        series.url
    );
    Ok(None)
}

/// `None` if the backup is damaged.
fn download(series: &BackupSeries, url: &StoreUrl, file: &Path) -> Result<Option<StoredBackup>> {
    let transfer = FileTransfer {
        url: url.clone(),
        bytes: series.store.head(url)?.bytes,
        sha256: None,
        etag: None,
    };
    series
        .store
        .download(&[transfer], &mut |_| File::create(file))?;
    let data = match berth_raft_store::read_backup(file) {
        Ok((_, data, _)) => data,
        Err(StoreError::Backup { .. }) => return Ok(None),
        Err(error) => return Err(error.into()),
    };
    let state = codec::decode_state(&data)
        .with_context(|| format!("this release cannot read the state in {url}"))?;
    Ok(Some(StoredBackup {
        series: series.clone(),
        url: url.clone(),
        file: file.to_owned(),
        jobs: state.finished + state.jobs.len() as u64,
        secrets: state.secrets.len(),
    }))
}
