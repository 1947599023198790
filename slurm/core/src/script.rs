//! Parses the header of a batch script: `#SBATCH` lines with options, and `#BERTH` lines with job-file keys.

use crate::SlurmError;
use crate::commands::SBATCH;
use crate::options::SlurmOptions;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScriptHeader {
    /// The options of each component. Never empty.
    pub components: Vec<SlurmOptions>,
    /// The `#BERTH` lines, padded so that line numbers match the script's.
    pub berth_toml: String,
    /// The `#PBS` and `#BSUB` lines.
    pub pbs_lsf_lines: Vec<String>,
}

impl ScriptHeader {
    /// Takes the options from `#PBS` and `#BSUB` lines. Returns false if they are ignored because the script also has
    /// `#SBATCH` lines.
    ///
    /// # Errors
    /// Fails on a directive without a counterpart.
    pub fn translate_pbs_lsf(&mut self) -> Result<bool, SlurmError> {
        if self.components != [SlurmOptions::default()] {
            return Ok(self.pbs_lsf_lines.is_empty());
        }
        self.components = vec![crate::pbs_lsf::translate_directives(&self.pbs_lsf_lines)?];
        Ok(true)
    }
}

/// Parses directives up to the first line that is neither blank nor a comment.
///
/// # Errors
/// Fails if the input is not a script, or a directive contains anything but options.
pub fn parse_header(script: &[u8]) -> Result<ScriptHeader, SlurmError> {
    if script.trim_ascii().is_empty() {
        return Err(SlurmError::new("Batch script is empty!"));
    }
    if script.starts_with(b"\xef\xbb\xbf") {
        return Err(SlurmError::new(
            "Batch script begins with a byte order mark; save it as UTF-8 without one.",
        ));
    }
    if !script.starts_with(b"#!") {
        return Err(SlurmError::new(
            "This does not look like a batch script.  The first\nline must start with #! followed by the path to an interpreter.\nFor instance: #!/bin/sh",
        ));
    }
    if script.windows(2).any(|pair| pair == b"\r\n") {
        return Err(SlurmError::new(
            "Batch script contains DOS line breaks (\\r\\n)\ninstead of expected UNIX line breaks (\\n).",
        ));
    }
    let mut components = vec![Vec::new()];
    let mut berth_toml = String::new();
    let mut pbs_lsf_lines = Vec::new();
    let text = String::from_utf8_lossy(script);
    for line in text
        .lines()
        .take_while(|line| line.trim().is_empty() || line.trim_start().starts_with('#'))
    {
        berth_toml += line.strip_prefix("#BERTH ").unwrap_or_default();
        berth_toml.push('\n');
        if line.starts_with("#PBS ") || line.starts_with("#BSUB ") {
            pbs_lsf_lines.push(line.to_owned());
        }
        for word in split_words(line.strip_prefix("#SBATCH").unwrap_or_default())? {
            match (word.to_lowercase().as_str(), components.last_mut()) {
                ("hetjob" | "packjob", _) | (_, None) => components.push(Vec::new()),
                (_, Some(last)) => last.push(word),
            }
        }
    }
    let parse = |words: &Vec<String>| match SBATCH.parse(words)? {
        (_, rest) if !rest.is_empty() => Err(SlurmError::usage(format!(
            "Invalid directive found in batch script: {}",
            rest[0]
        ))),
        (options, _) => Ok(options),
    };
    Ok(ScriptHeader {
        components: components.iter().map(parse).collect::<Result<_, _>>()?,
        berth_toml,
        pbs_lsf_lines,
    })
}

/// Splits a line as Slurm does: quotes and backslashes hold a word together, and an unquoted `#` starts a comment.
///
/// # Errors
/// Fails on an unclosed quote.
pub fn split_words(line: &str) -> Result<Vec<String>, SlurmError> {
    let mut words = Vec::new();
    let mut word = None::<String>;
    let mut quote = None;
    let mut chars = line.chars();
    while let Some(c) = chars.next() {
        match (c, quote) {
            ('\\', _) => word.get_or_insert_default().extend(chars.next()),
            (_, Some(open)) if c == open => quote = None,
            ('"' | '\'', None) => (quote, word) = (Some(c), word.or(Some(String::new()))),
            ('#', None) => break,
            (_, None) if c.is_whitespace() => words.extend(word.take()),
            _ => word.get_or_insert_default().push(c),
        }
    }
    words.extend(word);
    match quote {
        Some(open) => Err(SlurmError::new(format!("Unmatched `{open}` in [{line}]"))),
        None => Ok(words),
    }
}

/// Returns the script that `--wrap` generates.
pub fn wrap_command(command: &str) -> Vec<u8> {
    format!("#!/bin/sh\n# This script was created by sbatch --wrap.\n\n{command}\n").into_bytes()
}
