//! Values that flags of several commands take.

pub(super) fn duration(text: &str) -> Result<std::time::Duration, String> {
    humantime::parse_duration(text).map_err(|e| format!("{e}; give a unit, such as 2s"))
}
