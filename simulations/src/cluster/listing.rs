//! Reads the node list of a published trace, in one of three formats:
//!
//! - `nodes`: a row is a node; `columns` says which column holds what.
//! - `groups`: a row is a group (a virtual cluster) with its number of nodes.
//! - `days`: a row is a day, and each column a group with its number of GPUs on that day.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use berth_config::{ConfigSection, closest_match};
use berth_types::{MILLI, NodeSpec, TopologyLayer};

use crate::input::{
    InputError, InputLocation, InputSource, TableColumn, TableDialect, TableReader, TableRow,
    traces_dir,
};

/// Maximum number of nodes or GPUs in one field.
const MAX_COUNT: u32 = 1_000_000;
/// The valid keys of `columns`.
const NODE_COLUMNS: [&str; 10] = [
    "name",
    "gpus",
    "gpu",
    "millicpu",
    "cpus",
    "memory_mib",
    "memory_gib",
    "rack",
    "pod",
    "spine",
];

/// A `[[listings]]` entry: a trace's node list, and how to read it.
#[derive(Debug)]
pub(super) struct NodeListing {
    /// The pool that the listed nodes join.
    pub(super) pool: String,
    file: PathBuf,
    /// The entry's position in the cluster file.
    pub(super) location: InputLocation,
    format: ListingFormat,
}

#[derive(Debug)]
enum ListingFormat {
    Nodes {
        /// The file's column for each key of [`NODE_COLUMNS`] that it provides.
        columns: BTreeMap<String, String>,
        /// The column names, if the file has no header line.
        header: Option<Vec<String>>,
    },
    Groups {
        /// The node label that receives the group's name.
        label: String,
        group_column: String,
        count_column: String,
    },
    Days {
        /// The node label that receives the group's name.
        label: String,
        /// Selects the row by its first column.
        date: String,
        /// Columns that are not groups.
        except: Vec<String>,
    },
}

/// A node as listed. Missing values are empty or 0.
#[derive(Debug, Default)]
pub(super) struct ListedNode {
    pub(super) name: String,
    pub(super) gpus: u64,
    /// `None` if the list has no GPU counts, in which case the node keeps its pool's GPUs.
    pub(super) gpu_model: Option<String>,
    pub(super) millicpu: u32,
    pub(super) mem_bytes: u64,
    pub(super) rack: String,
    pub(super) labels: BTreeMap<String, String>,
}

impl ListingFormat {
    /// Reads the keys of the format that `row_kind` names. All are read before any `?`, to report every error.
    fn read(section: &mut ConfigSection<'_>, row_kind: &str) -> Option<Self> {
        let mut required = |key, hint| section.required(key, hint, ConfigSection::text);
        match row_kind {
            "groups" => {
                let label = required("label", "the label that names a node's group");
                let group = required("group", "the column with the group's name");
                let nodes = required("nodes", "the column with the number of nodes");
                Some(Self::Groups {
                    label: label?,
                    group_column: group?,
                    count_column: nodes?,
                })
            }
            "days" => {
                let label = required("label", "the label that names a node's group");
                let date = required("date", "the day to take, as in the first column");
                let except = section.text("except").unwrap_or_default();
                Some(Self::Days {
                    label: label?,
                    date: date?,
                    except: split_list(&except),
                })
            }
            // The caller has validated the kind, so this is "nodes".
            _ => {
                let columns = section.text_map("columns");
                for key in columns.keys() {
                    if !NODE_COLUMNS.contains(&key.as_str()) {
                        let suggestion = closest_match(key, NODE_COLUMNS).unwrap_or("name");
                        let hint =
                            format!("did you mean `{suggestion}`? ({})", NODE_COLUMNS.join(", "));
                        section.add_error(&format!("columns.{key}"), "unknown key", hint);
                    }
                }
                let header = section.text("header").as_deref().map(split_list);
                Some(Self::Nodes { columns, header })
            }
        }
    }
}

impl NodeListing {
    /// Returns `None` only after recording an error in `section`.
    pub(super) fn read(section: &mut ConfigSection<'_>, file: &Arc<str>) -> Option<Self> {
        let location = InputLocation::line(file, section.line()).key(section.path());
        let mut required = |key, hint| section.required(key, hint, ConfigSection::text);
        let pool = required("pool", "the pool that these nodes belong to");
        let file = required("file", "a file, relative to BERTH_TRACES");
        let row_kind = section.required(
            "rows",
            "\"nodes\", \"groups\" or \"days\"",
            |section, key| section.choice(key, &["nodes", "groups", "days"]),
        );
        let Some(row_kind) = row_kind else {
            // The valid keys depend on the kind, so none can be reported as unknown.
            section.ignore_remaining();
            return None;
        };
        Some(Self {
            format: ListingFormat::read(section, row_kind)?,
            pool: pool?,
            file: file?.into(),
            location,
        })
    }

    /// Reads the nodes from the trace's file, in its order.
    pub(super) fn nodes(&self, template: &NodeSpec) -> Result<Vec<ListedNode>, InputError> {
        let source = InputSource::open(&self.resolve_path()?)?;
        match &self.format {
            ListingFormat::Nodes { columns, header } => {
                let table = match header {
                    Some(names) => {
                        let names: Vec<&str> = names.iter().map(String::as_str).collect();
                        TableReader::without_header(source, TableDialect::CSV, &names)
                    }
                    None => TableReader::open(source, TableDialect::CSV)?,
                };
                read_nodes(table, columns)
            }
            ListingFormat::Groups {
                label,
                group_column,
                count_column,
            } => {
                let mut table = TableReader::open(source, TableDialect::CSV)?;
                let group = table.column(group_column)?;
                let nodes = table.column(count_column)?;
                let mut listed = Vec::new();
                while let Some(row) = table.next_row()? {
                    let count = row.count(&nodes, MAX_COUNT)?;
                    listed.extend(group_nodes(label, row.text(&group)?, count));
                }
                Ok(listed)
            }
            ListingFormat::Days {
                label,
                date,
                except,
            } => {
                let table = TableReader::open(source, TableDialect::CSV)?;
                read_day(table, label, date, except, template.gpus.len() as u32)
            }
        }
    }

    fn resolve_path(&self) -> Result<PathBuf, InputError> {
        let path = if self.file.is_absolute() {
            self.file.clone()
        } else if let Some(traces) = traces_dir() {
            traces.join(&self.file)
        } else {
            let message = format!("its nodes are listed in {}", self.file.display());
            let hint = "set BERTH_TRACES to the folder of traces (docs/reference/workloads.md)";
            return Err(self.location.clone().error(message, hint));
        };
        if path.is_file() {
            return Ok(path);
        }
        let message = format!("{} does not exist", path.display());
        let hint = "fetch that trace into the folder that BERTH_TRACES names (docs/reference/workloads.md)";
        Err(self.location.clone().error(message, hint))
    }
}

fn split_list(text: &str) -> Vec<String> {
    text.split(',')
        .map(str::trim)
        .filter(|part| !part.is_empty())
        .map(str::to_owned)
        .collect()
}

fn group_nodes(label: &str, group: &str, count: u32) -> impl Iterator<Item = ListedNode> {
    (0..count).map(move |number| ListedNode {
        name: format!("{group}-{number:03}"),
        labels: BTreeMap::from([(label.to_owned(), group.to_owned())]),
        ..ListedNode::default()
    })
}

fn read_nodes(
    mut table: TableReader,
    columns: &BTreeMap<String, String>,
) -> Result<Vec<ListedNode>, InputError> {
    let mut resolved: BTreeMap<&str, TableColumn> = BTreeMap::new();
    for (key, column) in columns {
        resolved.insert(key, table.column(column)?);
    }
    let mut listed = Vec::new();
    while let Some(row) = table.next_row()? {
        listed.push(ListedNode::from_row(&row, &resolved)?);
    }
    Ok(listed)
}

impl ListedNode {
    fn from_row(
        row: &TableRow<'_>,
        columns: &BTreeMap<&str, TableColumn>,
    ) -> Result<Self, InputError> {
        let text = |key| match columns.get(key) {
            Some(column) => row.text(column).map(str::to_owned),
            None => Ok(String::new()),
        };
        let number = |key: &str, unit: u64| match columns.get(key) {
            Some(column) => Ok(u64::from(row.count(column, u32::MAX)?) * unit),
            None => Ok(0),
        };
        // CPUs and memory can each be listed in either of two units.
        let millicpu = number("millicpu", 1)?.max(number("cpus", MILLI.into())?);
        let mem_bytes = number("memory_mib", 1 << 20)?.max(number("memory_gib", 1 << 30)?);
        let gpus = number("gpus", 1)?;
        let mut labels = BTreeMap::new();
        for layer in [TopologyLayer::Pod, TopologyLayer::Spine].map(TopologyLayer::name) {
            let value = text(layer)?;
            if !value.is_empty() {
                labels.insert(layer.to_owned(), value);
            }
        }
        Ok(Self {
            name: text("name")?,
            gpus,
            gpu_model: columns.contains_key("gpus").then_some(text("gpu")?),
            millicpu: u32::try_from(millicpu).unwrap_or(u32::MAX),
            mem_bytes,
            rack: text("rack")?,
            labels,
        })
    }
}

/// Creates as many nodes for each group as its GPUs filled on `date`.
fn read_day(
    mut table: TableReader,
    label: &str,
    date: &str,
    except: &[String],
    gpus_per_node: u32,
) -> Result<Vec<ListedNode>, InputError> {
    let names = table.columns().to_vec();
    let Some((first, groups)) = names.split_first() else {
        return Ok(Vec::new());
    };
    let mut columns = Vec::new();
    for name in groups.iter().filter(|name| !except.contains(name)) {
        columns.push((name, table.column(name)?));
    }
    let day = table.column(first)?;

    while let Some(row) = table.next_row()? {
        if row.text(&day)? != date {
            continue;
        }
        let mut listed = Vec::new();
        for (name, column) in &columns {
            let gpus = row.count(column, MAX_COUNT)?;
            if gpus_per_node == 0 || gpus % gpus_per_node != 0 {
                let message = format!("`{gpus}` GPUs on nodes of {gpus_per_node}");
                return Err(row.error(column, message, "is gpus_per_node of the pool right?"));
            }
            listed.extend(group_nodes(label, name, gpus / gpus_per_node));
        }
        return Ok(listed);
    }
    let message = format!("no row has the date {date}");
    Err(InputLocation::file(table.file()).error(message, "choose a day that the file has"))
}
