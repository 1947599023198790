//! What YAML 1.2 forbids, while libyaml, PyYAML and earlier releases of Berth take it.

use granit_parser::{ErrorKind, ScanError};

/// The parser cannot go on behind such a place, so it starts again. This keeps that from taking quadratic time.
pub(super) const MAX_REREAD_BYTES: usize = 4 << 20;

/// The text with the place of this error written as YAML 1.2 wants it, if it is such a place. Lines stay where they are.
pub(super) fn mended(text: &str, error: &ScanError, is_in_brackets: bool) -> Option<String> {
    let (before, rest) = text.split_at_checked(error.marker().byte_offset()?)?;
    match error.kind() {
        // `[python3, -]`
        ErrorKind::PlainScalarStartsWithDashFlowIndicator => {
            Some(format!("{before}'-'{}", rest.strip_prefix('-')?))
        }
        // `"a"# why`
        ErrorKind::CommentNotSeparated if rest.starts_with('#') => Some(format!("{before} {rest}")),
        // `*name: value`
        _ if rest.starts_with('*') => {
            let (alias, after) = rest.split_at(rest.find(char::is_whitespace)?);
            let alias = alias.strip_suffix(':')?;
            Some(format!("{before}{alias} :{after}"))
        }
        // Within brackets indentation means nothing.
        ErrorKind::TabInBlockIndentation if is_in_brackets => {
            let start = before.trim_end_matches([' ', '\t']);
            let spaces = " ".repeat(before.len() - start.len());
            before[start.len()..]
                .contains('\t')
                .then(|| format!("{start}{spaces}{rest}"))
        }
        _ => None,
    }
}
