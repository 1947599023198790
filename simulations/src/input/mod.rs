//! Reads external files, plain or compressed, including tables with named columns.
//!
//! Every problem is an [`InputError`] with the file, line and column, and a hint on how to fix it.

mod archive;
mod error;
mod source;
mod table;

pub use error::{InputError, InputLocation};
pub use source::{InputSource, traces_dir};
pub(crate) use source::{SNIFF_BYTES, read_error};
pub(crate) use table::truncate_text;
pub use table::{TableColumn, TableDialect, TableReader, TableRow};
