//! The lines at the head of a batch script: `#SBATCH` with options, and `#BERTH` with keys of a job file.

use crate::Refusal;
use crate::commands::SBATCH;
use crate::options::Options;

/// What a script asks for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Head {
    /// By component; at least one.
    pub components: Vec<Options>,
    /// TOML, on the lines that it has in the script.
    pub keys: String,
    /// Its `#PBS` and `#BSUB` lines.
    pub foreign: Vec<String>,
}

impl Head {
    /// Takes the options from `#PBS` and `#BSUB` lines. False if it has `#SBATCH` lines too, which then count alone.
    ///
    /// # Errors
    /// For a directive without a counterpart.
    pub fn translate_foreign(&mut self) -> Result<bool, Refusal> {
        if self.components != [Options::default()] {
            return Ok(self.foreign.is_empty());
        }
        self.components = vec![crate::pbs_lsf::options(&self.foreign)?];
        Ok(true)
    }
}

/// Reads up to the first line that is no comment.
///
/// # Errors
/// If it is no script, or a line has something else than options.
pub fn read(script: &[u8]) -> Result<Head, Refusal> {
    if script.trim_ascii().is_empty() {
        return Err(Refusal::new("Batch script is empty!"));
    }
    if script.starts_with(b"\xef\xbb\xbf") {
        return Err(Refusal::new(
            "Batch script begins with a byte order mark; save it as UTF-8 without one.",
        ));
    }
    if !script.starts_with(b"#!") {
        return Err(Refusal::new(
            "This does not look like a batch script.  The first\nline must start with #! followed by the path to an interpreter.\nFor instance: #!/bin/sh",
        ));
    }
    if script.windows(2).any(|pair| pair == b"\r\n") {
        return Err(Refusal::new(
            "Batch script contains DOS line breaks (\\r\\n)\ninstead of expected UNIX line breaks (\\n).",
        ));
    }
    let (mut components, mut keys) = (vec![Vec::new()], String::new());
    let mut foreign = Vec::new();
    let text = String::from_utf8_lossy(script);
    for line in text
        .lines()
        .take_while(|line| line.trim().is_empty() || line.trim_start().starts_with('#'))
    {
        keys += line.strip_prefix("#BERTH ").unwrap_or_default();
        keys.push('\n');
        if line.starts_with("#PBS ") || line.starts_with("#BSUB ") {
            foreign.push(line.to_owned());
        }
        for word in words(line.strip_prefix("#SBATCH").unwrap_or_default())? {
            match (word.to_lowercase().as_str(), components.last_mut()) {
                ("hetjob" | "packjob", _) | (_, None) => components.push(Vec::new()),
                (_, Some(last)) => last.push(word),
            }
        }
    }
    let options = |words: &Vec<String>| match SBATCH.read(words)? {
        (_, rest) if !rest.is_empty() => Err(Refusal::usage(format!(
            "Invalid directive found in batch script: {}",
            rest[0]
        ))),
        (options, _) => Ok(options),
    };
    Ok(Head {
        components: components.iter().map(options).collect::<Result<_, _>>()?,
        keys,
        foreign,
    })
}

/// As Slurm splits them: quotes and backslashes hold a word together, and `#` outside them begins a comment.
///
/// # Errors
/// For a quote that is not closed.
pub fn words(line: &str) -> Result<Vec<String>, Refusal> {
    let (mut all, mut word, mut quote) = (Vec::new(), None::<String>, None);
    let mut letters = line.chars();
    while let Some(letter) = letters.next() {
        match (letter, quote) {
            ('\\', _) => word.get_or_insert_default().extend(letters.next()),
            (_, Some(open)) if letter == open => quote = None,
            ('"' | '\'', None) => (quote, word) = (Some(letter), word.or(Some(String::new()))),
            ('#', None) => break,
            (_, None) if letter.is_whitespace() => all.extend(word.take()),
            _ => word.get_or_insert_default().push(letter),
        }
    }
    all.extend(word);
    match quote {
        Some(open) => Err(Refusal::new(format!("Unmatched `{open}` in [{line}]"))),
        None => Ok(all),
    }
}

/// The script that `--wrap` stands for.
pub fn wrapped(command: &str) -> Vec<u8> {
    format!("#!/bin/sh\n# This script was created by sbatch --wrap.\n\n{command}\n").into_bytes()
}
