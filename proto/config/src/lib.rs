//! Configuration files: TOML whose keys are taken one by one, each with its type, and all faults told at once.
//!
//! ```
//! use berth_config::Document;
//!
//! let text = "port = 7101\n[timeouts]\nelektion = '1s'";
//! let faults = Document::parse(text)
//!     .expect("it is TOML")
//!     .read(|top| {
//!         let port = top.count("port", 1..=65_535)?;
//!         let election = top.table("timeouts").duration("election");
//!         Some((port, election))
//!     })
//!     .expect_err("a slip of the pen");
//! assert_eq!(faults[0].line, 3);
//! assert_eq!(faults[0].fault.to_string(), "timeouts.elektion: unknown key (did you mean `election`?)");
//! ```
//!
//! PURE. Must not know which keys there are, or where a file lies. Start reading at [`Section`].

mod document;
mod section;
mod suggest;

pub use document::{Document, Located};
pub use section::Section;
pub use suggest::nearest;
