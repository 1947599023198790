//! Keys of what is set up around a job's processes: files, datasets, secrets, image.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use berth_template::url_fault;
use berth_types::{Fault, Image, Mount, Setup, Upload};

use super::Submitter;
use super::paths::{Paths, Scope};
use super::reader::Table;

/// `None` for a job without any, which masters of every version take.
pub(super) fn read(
    table: &Table<'_>,
    (submitter, paths): (&Submitter<'_>, &Paths<'_>),
    faults: &mut Vec<Fault>,
) -> Option<Arc<Setup>> {
    let mut filled = |key: &str, scope| {
        let text = table.text(key, faults)?;
        if text.trim().is_empty() {
            faults.push(Fault::new(key, "empty", "give a value, or drop the key"));
            return None;
        }
        Some(paths.expand((key, scope), &text, faults))
    };
    let [output, error] = ["output", "error"].map(|key| filled(key, Scope::Job));
    let [upload, image] = ["upload", "image"].map(|key| filled(key, Scope::Submission));
    faults.extend(output.iter().filter_map(|path| url_fault("output", path)));
    faults.extend(error.iter().filter_map(|path| url_fault("error", path)));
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
        .map(|mount| read_mount(mount, paths, faults))
        .collect();
    let datasets = read_datasets(table, paths, faults);
    let download = download.iter().map(|pattern| {
        let pattern = pattern.trim_start_matches("./");
        paths.expand(("download", Scope::Job), pattern, faults)
    });
    let download: Vec<String> = download.collect();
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
            directory: paths.joined(&directory),
            ..Upload::default()
        }),
        download,
        datasets,
        secrets,
        secret_files,
        image: image.map(|source| Image {
            source: image_source(source, submitter, paths),
            pinned: String::new(),
            mounts,
        }),
        account: None,
    };
    (setup != Setup::default()).then(|| Arc::new(setup))
}

fn read_datasets(
    table: &Table<'_>,
    paths: &Paths<'_>,
    faults: &mut Vec<Fault>,
) -> BTreeMap<String, String> {
    let mut datasets = table.map("datasets", faults).unwrap_or_default();
    for (name, source) in datasets.iter_mut().filter(|(_, source)| !source.is_empty()) {
        // What follows `?` in a URL is its server's business.
        let query = source.find('?').filter(|_| source.contains("://"));
        let (place, query) = source.split_at(query.unwrap_or(source.len()));
        let place = paths.expand((&format!("datasets.{name}"), Scope::Job), place, faults);
        *source = match place.contains("://") || paths.begins_absolute(&place) {
            true => place + query,
            false => paths.joined(&place),
        };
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

/// `python:3.12` means what it does to Docker, unless there is such a file.
fn image_source(text: String, submitter: &Submitter<'_>, paths: &Paths<'_>) -> String {
    let path = paths.joined(&text);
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

fn read_mount(text: &str, paths: &Paths<'_>, faults: &mut Vec<Fault>) -> Mount {
    let key = ("mounts", Scope::Submission);
    let both = text
        .strip_suffix(":ro")
        .or(text.strip_suffix(":rw"))
        .unwrap_or(text);
    let (source, target) = both
        .split_once(':')
        .map_or((both, None), |(source, target)| (source, Some(target)));
    let source = paths.absolute(key, source, faults);
    Mount {
        target: target.map_or_else(
            || source.clone(),
            |target| paths.expand(key, target, faults),
        ),
        source,
        read_only: text.ends_with(":ro"),
    }
}
