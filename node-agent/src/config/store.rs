//! Keys of the store: images, uploads and datasets.

use std::path::{Path, PathBuf};
use std::time::Duration;

use berth_config::Section;

use crate::launch::container::Runtime;

/// A few images of the usual frameworks, and some data.
const SIZE: u64 = 100 << 30;
const TIMEOUT: Duration = Duration::from_secs(6 * 3600);

/// Where supplies are kept, and how they are got.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoreKeys {
    /// Where they lie.
    pub dir: PathBuf,
    /// Most bytes of them.
    pub size_bytes: u64,
    /// Whose rights pulls and fetches have if the agent is root.
    pub account: String,
    /// What starts containers, if anything does.
    pub(crate) runtime: Option<Runtime>,
    /// Gets a path or URL and an empty directory.
    pub fetch_dataset: Option<String>,
    /// Longest time of a pull or a fetch.
    pub timeout: Duration,
}

/// `[store]`.
pub(super) fn read(root: &mut Section<'_>, data_dir: &Path) -> StoreKeys {
    let mut table = root.table("store");
    let runtime = match table.text("runtime").as_deref() {
        None | Some("auto") => Runtime::detect(),
        Some("off") => None,
        Some(name) => {
            let hint =
                "\"auto\", \"off\", or the name or path of apptainer, podman or enroot".to_owned();
            table.checked(
                "runtime",
                Runtime::named(name)
                    .ok_or((format!("`{name}` is no runtime that is installed"), hint)),
            )
        }
    };
    StoreKeys {
        dir: table
            .absolute("dir")
            .map_or_else(|| data_dir.join("store"), PathBuf::from),
        size_bytes: table.bytes("size").unwrap_or(SIZE),
        account: table
            .filled("account")
            .unwrap_or_else(|| "nobody".to_owned()),
        runtime,
        fetch_dataset: table.absolute("fetch_dataset"),
        timeout: table.duration("timeout").unwrap_or(TIMEOUT),
    }
}
