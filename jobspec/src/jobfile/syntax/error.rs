//! Why a text is no document.

use berth_types::Fault;

/// Most tables and lists within each other, the document included. A job file needs 7; every walk of a document recurses.
pub const MAX_NESTING: usize = 64;
/// Most values that the aliases of a YAML file may stand for together: 100 for each of 10,000 jobs.
pub const MAX_ALIASED_VALUES: u64 = 1_000_000;
/// Most bytes of keys and texts in them.
pub const MAX_ALIASED_BYTES: u64 = 64 << 20;

/// What ends the reading of a text.
#[derive(Debug)]
pub(in crate::jobfile) enum Refusal {
    /// It breaks the rules of its language.
    Syntax {
        language: &'static str,
        what: String,
        hint: &'static str,
    },
    Duplicate {
        language: &'static str,
        key: String,
        first_line: u64,
        line: u64,
    },
    TooDeep {
        line: u64,
    },
    TooMuchAliased {
        line: u64,
    },
}

impl Refusal {
    /// With a hint at what pasting has left in the text, if its language has none.
    pub(in crate::jobfile) fn of_pasted(mut self, text: &str) -> Self {
        if let Refusal::Syntax {
            hint: hint @ "", ..
        } = &mut self
        {
            *hint = if text.trim_start().starts_with("```") {
                "take away the lines with ```, which are Markdown's"
            } else if text.contains(['\u{201c}', '\u{201d}']) {
                "write straight quotes: \""
            } else if text.contains('\u{a0}') {
                "it has no-break spaces (U+00A0), as text from web pages does; make plain spaces of them"
            } else {
                ""
            };
        }
        self
    }
}

impl From<Refusal> for Fault {
    fn from(refusal: Refusal) -> Self {
        let (what, hint) = match refusal {
            Refusal::Syntax {
                language,
                what,
                hint,
            } => (format!("no valid {language}: {what}"), hint.to_owned()),
            Refusal::Duplicate {
                language,
                key,
                first_line,
                line,
            } => (
                format!(
                    "no valid {language}: duplicate key `{}` at line {line}",
                    key.escape_debug()
                ),
                format!("it is at line {first_line} already; keep one of them"),
            ),
            Refusal::TooDeep { line } => (
                format!("tables and lists are nested too deeply at line {line}"),
                format!("at most {MAX_NESTING} within each other"),
            ),
            Refusal::TooMuchAliased { line } => (
                format!("its aliases stand for too much at line {line}"),
                format!(
                    "at most {MAX_ALIASED_VALUES} values and {} MiB in all; what all jobs share may stand beside `jobs`",
                    MAX_ALIASED_BYTES >> 20
                ),
            ),
        };
        Fault::new("job file", what, hint)
    }
}
