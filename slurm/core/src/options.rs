//! Command lines as `getopt_long` reads them: `-lu`, `-N2`, `--time 5`, and any beginning of a name that only one option has.
//!
//! Slurm's commands are read by their own tables, since the same words also stand in scripts and variables, where the later wins.

use std::str::FromStr;

use crate::Refusal;

/// The options of one command. Each is written `name[|alias][,letter]`, then `=` if it takes a value and `=?` if it may.
#[derive(Clone, Copy, Debug)]
pub struct Table {
    /// The command.
    pub name: &'static str,
    /// Those that have an effect.
    pub working: &'static [&'static str],
    /// Those that are accepted and have none.
    pub harmless: &'static [&'static str],
    /// Those that are refused, and what to do instead.
    pub refused: &'static [&'static [(&'static str, &'static str)]],
    /// Options end at the first word that is none.
    pub has_command: bool,
}

#[derive(Clone, Copy, Debug)]
struct Known {
    names: &'static str,
    letter: Option<char>,
    takes: Takes,
    instead: Option<&'static str>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Takes {
    Nothing,
    Value,
    Perhaps,
}

/// What was given, in order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Options(Vec<(&'static str, String)>);

impl Known {
    fn of(text: &'static str, instead: Option<&'static str>) -> Self {
        let (text, takes) = match text.split_once('=') {
            Some((text, "")) => (text, Takes::Value),
            Some((text, _)) => (text, Takes::Perhaps),
            None => (text, Takes::Nothing),
        };
        let (names, letter) = text.split_once(',').unwrap_or((text, ""));
        Self {
            names,
            letter: letter.chars().next(),
            takes,
            instead,
        }
    }

    fn name(self) -> &'static str {
        self.names.split('|').next().unwrap_or_default()
    }
}

impl Table {
    fn known(&self) -> Vec<Known> {
        let accepted = self
            .working
            .iter()
            .chain(self.harmless)
            .map(|words| (*words, None));
        let refused = self
            .refused
            .iter()
            .copied()
            .flatten()
            .map(|(words, instead)| (*words, Some(*instead)));
        let each = |(words, instead): (&'static str, _)| {
            words
                .split_whitespace()
                .map(move |word| Known::of(word, instead))
        };
        accepted.chain(refused).flat_map(each).collect()
    }

    /// Every long name, with `=` behind it if it needs a value.
    pub fn names(&self) -> Vec<String> {
        let names = |own: Known| {
            own.names.split('|').map(move |name| {
                format!("{name}{}", if own.takes == Takes::Value { "=" } else { "" })
            })
        };
        self.known().into_iter().flat_map(names).collect()
    }

    /// For `--help`.
    pub fn help(&self) -> String {
        let listed = |groups: &[&'static str]| {
            let all = groups
                .iter()
                .flat_map(|words| words.split_whitespace())
                .map(|word| Known::of(word, None));
            let line = |own: Known| {
                let letter = own
                    .letter
                    .map_or("    ".to_owned(), |letter| format!("-{letter}, "));
                let value = match own.takes {
                    Takes::Nothing => "",
                    Takes::Value => "=VALUE",
                    Takes::Perhaps => "[=VALUE]",
                };
                format!("  {letter}--{}{value}\n", own.name())
            };
            all.map(line).collect::<String>()
        };
        format!(
            "Usage: {} [OPTIONS]\nBerth answers as Slurm {} does: see docs/jobs/slurm.md.\n\n{}\nAccepted, without effect:\n{}",
            self.name,
            crate::VERSION,
            listed(self.working),
            listed(self.harmless)
        )
    }

    /// The options, and the words that are none.
    ///
    /// # Errors
    /// If one is not known, is refused, or lacks its value.
    pub fn read(&self, words: &[String]) -> Result<(Options, Vec<String>), Refusal> {
        let (known, mut options, mut rest) = (self.known(), Options::default(), Vec::new());
        let mut words = words.iter();
        while let Some(word) = words.next() {
            if word == "--" {
                break;
            } else if let Some(long) = word.strip_prefix("--") {
                let (name, value) = long
                    .split_once('=')
                    .map_or((long, None), |(name, value)| (name, Some(value)));
                let own = self.by_name(&known, name)?;
                if own.takes == Takes::Nothing && value.is_some() {
                    return Err(self.wrong(&format!(
                        "option '--{}' doesn't allow an argument",
                        own.name()
                    )));
                }
                self.take(own, value, &mut words, &mut options)?;
            } else if let Some(letters) =
                word.strip_prefix('-').filter(|letters| !letters.is_empty())
            {
                for (at, letter) in letters.char_indices() {
                    let own = known.iter().find(|own| own.letter == Some(letter));
                    let own =
                        *own.ok_or_else(|| self.wrong(&format!("invalid option -- '{letter}'")))?;
                    let value = Some(&letters[at + letter.len_utf8()..])
                        .filter(|text| !text.is_empty() && own.takes != Takes::Nothing);
                    self.take(own, value, &mut words, &mut options)?;
                    if own.takes != Takes::Nothing {
                        break;
                    }
                }
            } else {
                rest.push(word.clone());
                if self.has_command {
                    break;
                }
            }
        }
        rest.extend(words.cloned());
        Ok((options, rest))
    }

    fn by_name(&self, known: &[Known], name: &str) -> Result<Known, Refusal> {
        let having = |fits: &dyn Fn(&str) -> bool| {
            Vec::from_iter(known.iter().filter(|own| own.names.split('|').any(fits)))
        };
        match (
            &having(&|own| own == name)[..],
            &having(&|own| own.starts_with(name))[..],
        ) {
            ([own, ..], _) | ([], [own]) => Ok(**own),
            ([], []) => Err(self.wrong(&format!("unrecognized option '--{name}'"))),
            _ => Err(self.wrong(&format!("option '--{name}' is ambiguous"))),
        }
    }

    fn take(
        &self,
        own: Known,
        value: Option<&str>,
        words: &mut std::slice::Iter<'_, String>,
        options: &mut Options,
    ) -> Result<(), Refusal> {
        // Templates leave values empty.
        if let Some(instead) = own.instead.filter(|_| value != Some("")) {
            return Err(Refusal::new(format!(
                "Berth has no --{}: {instead}",
                own.name()
            )));
        }
        let value = match (value, own.takes) {
            (None, Takes::Value) => words.next().ok_or_else(|| {
                self.wrong(&format!("option '--{}' requires an argument", own.name()))
            })?,
            (value, _) => value.unwrap_or_default(),
        };
        options.0.push((own.name(), value.to_owned()));
        Ok(())
    }

    fn wrong(&self, what: &str) -> Refusal {
        let name = self.name;
        Refusal {
            code: if self.has_command { 255 } else { 1 },
            ..Refusal::bare(format!(
                "{name}: {what}\nTry \"{name} --help\" for more information"
            ))
        }
    }

    /// The options that variables stand for. `names` has pairs `ENDING:option`, or an option whose name in capitals is the ending.
    pub fn of_variables(
        &self,
        start: &str,
        names: &'static str,
        variable: &dyn Fn(&str) -> Option<String>,
    ) -> Options {
        let known = self.known();
        let option = |pair: &'static str| {
            let (end, name) = pair.split_once(':').unwrap_or((pair, pair));
            let value = variable(&format!("{start}{}", end.to_uppercase().replace('-', "_")))?;
            let own = known
                .iter()
                .find(|own| own.name() == name && own.instead.is_none())?;
            let is_off = own.takes == Takes::Nothing
                && ["0", "no", "false"].contains(&value.to_lowercase().as_str());
            (!is_off).then_some((own.name(), value))
        };
        Options(names.split_whitespace().filter_map(option).collect())
    }
}

impl Options {
    /// The last value of one; empty for one without.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.last_of(&[name]).map(|(_, value)| value)
    }

    /// Which of some that exclude each other came last, and its value.
    pub fn last_of(&self, names: &[&str]) -> Option<(&'static str, &str)> {
        let found = self.0.iter().rev().find(|(own, _)| names.contains(own));
        found.map(|(name, value)| (*name, value.as_str()))
    }

    /// True if it was given.
    pub fn has(&self, name: &str) -> bool {
        self.get(name).is_some()
    }

    /// The items of all its values, which have commas between them.
    pub fn list(&self, name: &str) -> Vec<&str> {
        let values = self.0.iter().filter(|(own, _)| *own == name);
        values
            .flat_map(|(_, value)| value.split(','))
            .map(str::trim)
            .filter(|item| !item.is_empty())
            .collect()
    }

    /// Its value as a number.
    ///
    /// # Errors
    /// If it is none.
    pub fn number<T: FromStr>(&self, name: &str) -> Result<Option<T>, Refusal> {
        let wrong =
            |text| Refusal::usage(format!("Invalid numeric value \"{text}\" for --{name}."));
        self.get(name)
            .map(|text| text.trim().parse().map_err(|_| wrong(text)))
            .transpose()
    }

    /// Its value as a reader makes it.
    ///
    /// # Errors
    /// If that makes nothing of it.
    pub fn read<T>(
        &self,
        name: &str,
        read: impl FnOnce(&str) -> Option<T>,
    ) -> Result<Option<T>, Refusal> {
        self.get(name)
            .map(|text| read(text).ok_or_else(|| Refusal::invalid(name)))
            .transpose()
    }

    /// The last value of each, by name.
    pub fn by_name(&self) -> std::collections::BTreeMap<&'static str, &str> {
        self.0
            .iter()
            .map(|(name, value)| (*name, value.as_str()))
            .collect()
    }

    /// How often `--verbose` was given. A variable says that as a number.
    pub fn verbosity(&self) -> u32 {
        let given = self.0.iter().filter(|(name, _)| *name == "verbose");
        given.fold(0, |level, (_, value)| {
            value.parse().unwrap_or(level.saturating_add(1))
        })
    }

    /// Those of these names, which have spaces between them.
    #[must_use]
    pub fn only(&self, names: &str) -> Self {
        let is_named = |name: &str| names.split_whitespace().any(|wanted| wanted == name);
        Self(
            self.0
                .iter()
                .filter(|(name, _)| is_named(name))
                .cloned()
                .collect(),
        )
    }

    /// With others, which win.
    #[must_use]
    pub fn then(mut self, later: &Options) -> Self {
        self.0.extend(later.0.iter().cloned());
        self
    }

    /// With one more, which wins.
    #[must_use]
    pub fn with(mut self, name: &'static str, value: &str) -> Self {
        self.0.push((name, value.to_owned()));
        self
    }
}
