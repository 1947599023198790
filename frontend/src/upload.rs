//! Uploads as their user sees them: what travels, a question if that is much, and the progress.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_client::Client;
use berth_client::upload::{LESS, Listing};
use berth_types::{JobSpec, Upload};

use crate::console::{agrees, note};
use crate::failure::Failure;
use crate::show::progress::Progress;
use crate::show::time::bytes;

/// More is seldom meant: it is data, or a virtual environment.
const ASK_ABOVE_BYTES: u64 = 100 << 20;

/// Largest files that are shown.
const SHOWN: usize = 3;

/// The job's upload, if it has one.
pub fn of(spec: &JobSpec) -> Option<&Upload> {
    spec.setup.as_ref()?.upload.as_ref()
}

/// Says what would be sent.
pub fn show<'a>(specs: impl Iterator<Item = &'a JobSpec>) -> Result<(), Failure> {
    let directories: BTreeSet<_> = specs
        .filter_map(of)
        .map(|upload| &upload.directory)
        .collect();
    directories
        .into_iter()
        .try_for_each(|directory| list(directory).map(drop))
}

/// Sends the uploads of these jobs, and writes into them what was sent.
pub async fn send<'a>(
    client: &Client,
    specs: impl IntoIterator<Item = &'a mut JobSpec>,
    yes: bool,
) -> Result<(), Failure> {
    let mut sent: BTreeMap<(String, String), Upload> = BTreeMap::new();
    for spec in specs {
        let Some(upload) = spec
            .setup
            .as_mut()
            .and_then(|setup| Arc::make_mut(setup).upload.as_mut())
        else {
            continue;
        };
        let key = (spec.user.clone(), upload.directory.clone());
        if let Some(before) = sent.get(&key) {
            upload.clone_from(before);
            continue;
        }
        let listing = list(&upload.directory)?;
        if listing.bytes > ASK_ABOVE_BYTES && !yes && !agrees("send it?")? {
            return Err(Failure::usage(
                format!("the upload has more than {}", bytes(ASK_ABOVE_BYTES)),
                format!("add --yes, or {LESS}"),
            ));
        }
        let bar = Progress::of_bytes("upload");
        let progress = move |done, total| bar.at(done, total);
        note(
            &match berth_client::upload::send(client, &spec.user, &listing, upload, progress)
                .await?
            {
                0 => "the masters have all of it already".to_owned(),
                total => format!("sent {}", bytes(total)),
            },
        );
        sent.insert(key, upload.clone());
    }
    Ok(())
}

/// Lists a directory and says what is in it, also if that is too much.
fn list(directory: &str) -> Result<Listing, Failure> {
    let listing = Listing::of(directory.as_ref())?;
    for text in &listing.notes {
        note(&format!("note: {text}"));
    }
    let mut files = Vec::from_iter(listing.files().map(|(name, size)| (Reverse(size), name)));
    files.sort_unstable();
    let noun = if files.len() == 1 { "file" } else { "files" };
    note(&format!(
        "upload of {}: {} {noun}, {}",
        listing.root.display(),
        files.len(),
        bytes(listing.bytes)
    ));
    for (size, name) in files.iter().take(SHOWN) {
        note(&format!("{:>11}  {}", bytes(size.0), name.display()));
    }
    listing.check_size()?;
    Ok(listing)
}
