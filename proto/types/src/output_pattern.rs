//! Names of output files, with the placeholders of Slurm's `--output`.

/// Widest padding, as in Slurm.
const MAX_WIDTH: usize = 10;
/// Slurm's value of `%a` outside an array.
pub const NO_INDEX: u32 = 4_294_967_294;

/// The values of the placeholders.
#[derive(Clone, Copy, Debug, Default)]
pub struct OutputPlaceholders<'a> {
    /// `%j` and `%J`. Within a step, `%J` also includes the step's number.
    pub job: u64,
    /// `%x`.
    pub name: &'a str,
    /// `%u`.
    pub user: &'a str,
    /// `%A`: the array's job id.
    pub array: u64,
    /// `%a`: the array index. `%b` is its last digit.
    pub index: u32,
    /// `%t`.
    pub rank: u32,
    /// `%n`: the node's index within the job.
    pub node_rank: u32,
    /// `%N`.
    pub node: &'a str,
    /// `%r`.
    pub restarts: u32,
    /// `%s`, in a step.
    pub step: Option<u32>,
}

impl OutputPlaceholders<'_> {
    /// Expands a pattern into a path.
    ///
    /// # Errors
    /// Returns the first unknown placeholder.
    pub fn fill(&self, pattern: &str) -> Result<String, String> {
        // As in Slurm, a backslash anywhere turns all placeholders off, and is dropped.
        if pattern.contains('\\') {
            return Ok(pattern.replace("%%", "%").replace('\\', ""));
        }
        let mut path = String::new();
        let mut rest = pattern;
        while let Some((before, after)) = rest.split_once('%') {
            path.push_str(before);
            // A placeholder is `%`, an optional width, and one character.
            let digit_count = after.bytes().take_while(u8::is_ascii_digit).count();
            let digits = &after[..digit_count];
            let mut tail = after[digit_count..].chars();
            let width = digits.parse().unwrap_or(0).min(MAX_WIDTH);
            let padded = |number: u64| format!("{number:0width$}");
            let value = match tail.next() {
                Some('%') => "%".to_owned(),
                Some('J') if let Some(step) = self.step => format!("{}.{step}", padded(self.job)),
                Some('j' | 'J') => padded(self.job),
                Some('A') => padded(self.array),
                Some('a') => padded(self.index.into()),
                Some('b') => padded((self.index % 10).into()),
                Some('t') => padded(self.rank.into()),
                Some('n') => padded(self.node_rank.into()),
                Some('r') => padded(self.restarts.into()),
                Some('s') => padded(self.step.unwrap_or(0).into()),
                Some('S') => format!("{}.0", self.job),
                Some('x') => self.name.to_owned(),
                Some('u') => self.user.to_owned(),
                Some('N') => self.node.to_owned(),
                Some(unknown) => return Err(format!("%{digits}{unknown}")),
                None => return Err(format!("%{digits}")),
            };
            path.push_str(&value);
            rest = tail.as_str();
        }
        Ok(path + rest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn placeholders_are_expanded_once() {
        let task = OutputPlaceholders {
            job: 12,
            name: "50%j",
            array: 7,
            index: 4,
            rank: 3,
            node: "n1",
            ..OutputPlaceholders::default()
        };
        for (pattern, expected) in [
            // The `%j` in the job's name is not expanded again.
            ("logs/%x-%j_%a-%t.txt", Ok("logs/50%j-12_4-3.txt")),
            ("%A_%4a.%N.100%%", Ok("7_0004.n1.100%")),
            // The width is capped at `MAX_WIDTH`.
            ("%99t", Ok("0000000003")),
            ("ä%ö", Err("%ö")),
            ("out%", Err("%")),
        ] {
            assert_eq!(
                task.fill(pattern).as_deref().map_err(String::as_str),
                expected
            );
        }
    }
}
