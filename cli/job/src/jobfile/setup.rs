//! Keys of what is set up around a job's processes: files, datasets, secrets, image.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use berth_types::{Fault, Image, Mount, Setup, Upload};

use super::Submitter;
use super::reader::Table;

/// `None` for a job without any, which masters of every version take.
pub(super) fn read(
    table: &Table<'_>,
    submitter: &Submitter<'_>,
    faults: &mut Vec<Fault>,
) -> Option<Arc<Setup>> {
    let mut filled = |key: &str| {
        let text = table.text(key, faults)?;
        if text.trim().is_empty() {
            faults.push(Fault::new(key, "empty", "give a value, or drop the key"));
            return None;
        }
        Some(with_home(text, submitter))
    };
    let [output, error, upload, image] = ["output", "error", "upload", "image"].map(&mut filled);
    let [download, secrets, secret_files, mounts] =
        ["download", "secrets", "secret_files", "mounts"]
            .map(|key| table.texts(key, faults).unwrap_or_default());
    if !mounts.is_empty() && !table.has("image") {
        faults.push(Fault::new(
            "mounts",
            "there is no image",
            "add `image`; without one, tasks see all files of the node",
        ));
    }
    let mounts = mounts
        .iter()
        .map(|mount| read_mount(mount, submitter))
        .collect();
    let datasets = read_datasets(table, submitter, faults);
    let mut patterns = ignore::gitignore::GitignoreBuilder::new("/");
    for pattern in &download {
        if let Err(error) = patterns.add_line(None, pattern) {
            faults.push(Fault::new(
                "download",
                error.to_string(),
                "a pattern as in .gitignore, such as \"out/**\"",
            ));
        }
    }
    let setup = Setup {
        output: output.unwrap_or_default(),
        error: error.unwrap_or_default(),
        append: table.flag("append", faults).unwrap_or(false),
        upload: upload.map(|directory| Upload {
            directory: absolute(&directory, submitter),
            ..Upload::default()
        }),
        download: download
            .iter()
            .map(|pattern| pattern.trim_start_matches("./").to_owned())
            .collect(),
        datasets,
        secrets,
        secret_files,
        image: image.map(|source| Image {
            source: image_source(source, submitter),
            pinned: String::new(),
            mounts,
        }),
        account: None,
    };
    (setup != Setup::default()).then(|| Arc::new(setup))
}

fn read_datasets(
    table: &Table<'_>,
    submitter: &Submitter<'_>,
    faults: &mut Vec<Fault>,
) -> BTreeMap<String, String> {
    let mut datasets = table.map("datasets", faults).unwrap_or_default();
    for source in datasets
        .values_mut()
        .filter(|source| !source.contains("://") && !source.is_empty())
    {
        *source = absolute(source, submitter);
    }
    let mut variables = BTreeSet::new();
    for name in datasets
        .keys()
        .filter(|name| !variables.insert(name.to_uppercase()))
    {
        let what = format!("two of them would be BERTH_DATASET_{}", name.to_uppercase());
        faults.push(Fault::new(
            "datasets",
            what,
            "names must differ in more than case",
        ));
    }
    datasets
}

fn with_home(path: String, submitter: &Submitter<'_>) -> String {
    let in_home = path
        .strip_prefix("~/")
        .and_then(|rest| Some(format!("{}/{rest}", (submitter.variable)("HOME")?)));
    in_home.unwrap_or(path)
}

/// One spelling for each path, so that jobs share what it names.
fn absolute(path: &str, submitter: &Submitter<'_>) -> String {
    let path = submitter
        .directory
        .join(with_home(path.to_owned(), submitter));
    PathBuf::from_iter(path.components()).display().to_string()
}

/// `python:3.12` means what it does to Docker, unless there is such a file.
fn image_source(text: String, submitter: &Submitter<'_>) -> String {
    let path = absolute(&text, submitter);
    let is_file = [".sif", ".simg", ".sqsh", ".tar", "/"]
        .iter()
        .any(|end| text.ends_with(end));
    if text.contains("://") || text.starts_with("sha256:") {
        text
    } else if is_file
        || text.starts_with(['/', '.'])
        || submitter.files.exists(&Path::new(&path).join("bin"))
    {
        path
    } else {
        format!("docker://{text}")
    }
}

fn read_mount(text: &str, submitter: &Submitter<'_>) -> Mount {
    let paths = text
        .strip_suffix(":ro")
        .or(text.strip_suffix(":rw"))
        .unwrap_or(text);
    let (source, target) = paths
        .split_once(':')
        .map_or((paths, None), |(source, target)| (source, Some(target)));
    let source = absolute(source, submitter);
    Mount {
        target: target.unwrap_or(&source).to_owned(),
        source,
        read_only: text.ends_with(":ro"),
    }
}
