//! Parameters in the text of a POSIX shell: each arrives as it is, whatever quotes stand around its placeholder.
//!
//! A value that means nothing to a shell is written into the text. Any other one is assigned to a variable before the text, and the
//! placeholder becomes a reference to it, which a shell never reads as code. So a mistake about the quoting of a place can split a
//! value, but cannot run it.

use std::collections::BTreeMap;

use crate::placeholder::{self, Placeholder, is_identifier, is_of_name};
use crate::typos::is_assigned;
use crate::values::Values;

const SHELLS: [&str; 6] = ["sh", "bash", "dash", "ash", "ksh", "zsh"];
/// Most options between a shell and its text.
const MAX_OPTIONS: usize = 12;
/// Longest value that is written into the text.
const MAX_PLAIN_BYTES: usize = 256;
/// Here-documents and shells within each other that are followed; deeper ones are read as quoted text.
const MAX_DEPTH: usize = 8;
/// Ends no words by itself: they are those between `case` and `esac`.
const IN_CASE: char = '\u{1}';
/// Holds the assignments for a shell whose text stands in double quotes: it may get no environment, as under `sudo`.
const FOR_INNER: &str = "berth_values";

/// If these words, which are given last first, end with a shell and its options: whether `-c` is among them.
fn shell_options<'a>(before: impl Iterator<Item = &'a str>) -> Option<bool> {
    let is_short = |word: &str, test: fn(&str) -> bool| {
        let flags = word.strip_prefix(['-', '+']);
        flags.is_some_and(|flags| flags.chars().all(|c| c.is_ascii_alphabetic()) && test(flags))
    };
    let (mut before, mut has_text) = (before.take(MAX_OPTIONS + 1).peekable(), false);
    while let Some(word) = before.next() {
        let takes_it = |option: &&str| is_short(option, |flags| flags.ends_with(['o', 'O']));
        let name = word.rsplit(['/', '(', '`', ';', '|', '&']).next();
        if word.starts_with(['-', '+']) {
            has_text |= is_short(word, |flags| flags.contains('c'));
        } else if name.is_some_and(|name| SHELLS.contains(&name)) {
            return Some(has_text);
        } else if !before.peek().is_some_and(takes_it) {
            break;
        }
    }
    None
}

/// True if the word behind these, which are given last first, is the text of a shell: as behind `bash -lc`.
pub fn is_shell_text<'a>(before: impl Iterator<Item = &'a str>) -> bool {
    shell_options(before) == Some(true)
}

/// The text of a command that a job file gave as one.
pub fn shell_text(command: &[String]) -> Option<&str> {
    match command {
        [shell, flag, text] if shell == "/bin/sh" && flag == "-c" => Some(text),
        _ => None,
    }
}

/// Where in a text the shell is.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Place {
    /// Among words, until this character.
    Words(char),
    Single,
    /// `$'…'`.
    Escaped,
    Double,
    /// In double quotes that hold the text of another shell, which is in these quotes of its own.
    Inner(Option<char>),
    /// In a here-document that is expanded.
    Document,
    /// In so many parentheses of `$((…))`.
    Arithmetic(usize),
}

/// A here-document whose body begins with the next line.
struct Document {
    end: String,
    is_quoted: bool,
    strips_tabs: bool,
    /// A shell reads it as its script.
    is_script: bool,
    /// Where its word ends in what was written.
    word_end: usize,
}

/// Names of parameters, by how a script uses them.
#[derive(Default)]
pub(crate) struct Uses {
    /// Outside any quotes.
    pub(crate) unquoted: Vec<String>,
    /// In a here-document that is expanded, and then read by a shell.
    pub(crate) expanded_for_shell: Vec<String>,
}

/// Fills the pieces of one script.
pub(crate) struct Script<'a> {
    values: &'a Values<'a>,
    /// Number and value of each variable, by the name of its parameter.
    assigned: BTreeMap<String, (usize, &'a str)>,
    /// The text refers to [`FOR_INNER`].
    has_inner: bool,
    /// The here-document at hand is a shell's script.
    writes_script: bool,
    depth: usize,
    pub(crate) uses: Uses,
}

/// One text on its way.
struct Scan<'t> {
    text: &'t str,
    at: usize,
    out: String,
    places: Vec<Place>,
    documents: Vec<Document>,
    /// What was just written is `$NAME`, to which letters would be added.
    behind_name: bool,
}

impl<'t> Scan<'t> {
    fn rest(&self) -> &'t str {
        &self.text[self.at..]
    }

    fn copy(&mut self, bytes: usize) {
        self.out.push_str(&self.rest()[..bytes]);
        self.at += bytes;
    }

    fn copy_char(&mut self) {
        self.copy(self.rest().chars().next().map_or(0, char::len_utf8));
    }

    fn enter(&mut self, place: Place, bytes: usize) {
        self.places.push(place);
        self.copy(bytes);
    }

    fn leave(&mut self) {
        self.places.pop();
        self.copy(1);
    }

    fn turn_into(&mut self, place: Place, bytes: usize) {
        self.places.pop();
        self.enter(place, bytes);
    }

    /// Enough to see how a command begins, and so little that a scan stays linear.
    fn just_before(&self) -> &'t str {
        let before = &self.text[..self.at];
        &before[before.floor_char_boundary(before.len().saturating_sub(200))..]
    }

    fn is_behind_shell(&self) -> bool {
        let near = self.just_before();
        let words = near.split_whitespace().rev().filter(|word| *word != "\\");
        near.ends_with(char::is_whitespace) && is_shell_text(words)
    }

    /// The words of the command at hand, so far.
    fn command(&self) -> impl Iterator<Item = &'t str> {
        let command = self.just_before().rsplit([';', '\n', '(', '&', '|']).next();
        let words = command.unwrap_or_default().split_whitespace();
        words.skip_while(|word| ["do", "then", "else", "{"].contains(word))
    }

    fn begins_command(&self) -> bool {
        self.command().next().is_none()
    }

    /// True among the words of `for NAME in`, where a value is a list.
    fn is_in_loop_head(&self) -> bool {
        let mut words = self.command();
        words.next() == Some("for") && words.nth(1) == Some("in")
    }

    /// Reads `<<WORD`.
    fn begin_document(&mut self) {
        let line = self.just_before().rsplit('\n').next().unwrap_or_default();
        let is_script = shell_options(line.split_whitespace().rev()) == Some(false);
        let strips_tabs = self.rest().starts_with("<<-");
        self.copy(2 + usize::from(strips_tabs));
        self.copy(self.rest().len() - self.rest().trim_start_matches([' ', '\t']).len());
        let mut quote = None;
        let ends = |c: char| {
            match quote {
                Some(open) if c == open => quote = None,
                None if matches!(c, '\'' | '"') => quote = Some(c),
                _ => {}
            }
            quote.is_none() && (c.is_whitespace() || ";|&<>()".contains(c))
        };
        let word = self.rest().split(ends).next().unwrap_or_default();
        self.copy(word.len());
        let end = word.replace(['\'', '"', '\\'], "");
        self.documents.push(Document {
            is_quoted: end.len() != word.len(),
            end,
            strips_tabs,
            is_script,
            word_end: self.out.len(),
        });
    }

    /// Takes what every place that expands has: `\`, `$` and backquotes.
    fn expansion(&mut self, c: char) {
        let rest = self.rest();
        match c {
            // The braces behind an escaped dollar sign are for whoever reads it later.
            '\\' if rest.starts_with("\\${") => self.copy(3),
            '\\' => {
                self.copy(1);
                self.copy_char();
            }
            '`' => self.enter(Place::Words('`'), 1),
            '$' if rest.starts_with("$((") => self.enter(Place::Arithmetic(2), 3),
            '$' if rest.starts_with("$(") => self.enter(Place::Words(')'), 2),
            '$' if rest.starts_with("$$") || rest.starts_with("${") => self.copy(2),
            '$' => {
                self.copy(
                    rest[1..]
                        .find(|c| !is_of_name(c))
                        .map_or(rest.len(), |n| n + 1),
                );
                self.behind_name = true;
            }
            _ => self.copy_char(),
        }
    }
}

impl<'a> Script<'a> {
    pub(crate) fn new(values: &'a Values<'a>) -> Self {
        Self {
            values,
            assigned: BTreeMap::new(),
            has_inner: false,
            writes_script: false,
            depth: 0,
            uses: Uses::default(),
        }
    }

    /// A piece that begins outside any quotes.
    pub(crate) fn fill(&mut self, text: &str) -> String {
        match self.values.has_parameters() {
            true => self.scan(text, Place::Words('\0')),
            false => text.to_owned(),
        }
    }

    /// The script that these filled pieces make. It has no more lines than they have, so that a shell's errors name the right one.
    pub(crate) fn finish(&self, pieces: &str) -> String {
        let assignment =
            |name: &str, value: &str| format!("{name}='{}'; ", value.replace('\'', r"'\''"));
        let assigned = self.assigned.values();
        let assigned = assigned.map(|(n, value)| assignment(&format!("berth_value_{n}"), value));
        let mut script: String = assigned.collect();
        if self.has_inner {
            script += &assignment(FOR_INNER, &script);
        }
        script + pieces
    }

    /// The text of another shell, with assignments of its own.
    fn nested(&mut self, text: &str) -> String {
        let mut nested = Script::new(self.values);
        (nested.depth, nested.uses) = (self.depth, std::mem::take(&mut self.uses));
        let filled = nested.fill(text);
        self.uses = std::mem::take(&mut nested.uses);
        nested.finish(&filled)
    }

    fn scan(&mut self, text: &str, start: Place) -> String {
        let mut scan = Scan {
            text,
            at: 0,
            out: String::with_capacity(text.len()),
            places: Vec::new(),
            documents: Vec::new(),
            behind_name: false,
        };
        self.depth += 1;
        while let Some(c) = scan.rest().chars().next() {
            let place = scan.places.last().copied().unwrap_or(start);
            if self.put_value(&mut scan, place) {
                continue;
            }
            match (place, c) {
                (Place::Single | Place::Escaped, '\'') | (Place::Double | Place::Inner(_), '"') => {
                    scan.leave();
                }
                (Place::Escaped, '\\') => scan.expansion(c),
                (Place::Single | Place::Escaped, '$') if scan.rest().starts_with("${") => {
                    scan.copy(2);
                }
                (Place::Single | Place::Escaped, _) => scan.copy_char(),
                (Place::Inner(quote), _) => inner(&mut scan, quote, c),
                (Place::Arithmetic(open), '(') => scan.turn_into(Place::Arithmetic(open + 1), 1),
                (Place::Arithmetic(1), ')') => scan.leave(),
                (Place::Arithmetic(open), ')') => scan.turn_into(Place::Arithmetic(open - 1), 1),
                (Place::Words(end), _) if c == end => scan.leave(),
                (Place::Words(_), _) => self.among_words(&mut scan, c),
                (Place::Double | Place::Document | Place::Arithmetic(_), _) => scan.expansion(c),
            }
        }
        self.depth -= 1;
        scan.out
    }

    fn among_words(&mut self, scan: &mut Scan<'_>, c: char) {
        let rest = scan.rest();
        let begins_word = || {
            let before = scan.text[..scan.at].chars().next_back();
            before.is_none_or(|c| c.is_whitespace() || ";|&(".contains(c))
        };
        let may_nest = self.depth < MAX_DEPTH;
        match c {
            '\'' if may_nest && scan.is_behind_shell() => {
                scan.enter(Place::Single, 1);
                let text = scan.rest().split('\'').next().unwrap_or_default();
                let filled = self.nested(text);
                scan.out.push_str(&filled.replace('\'', r"'\''"));
                scan.at += text.len();
            }
            '\'' => scan.enter(Place::Single, 1),
            '"' if scan.is_behind_shell() => {
                scan.enter(Place::Inner(None), 1);
                if !self.values.all_are(is_plain) {
                    self.has_inner = true;
                    scan.out.push_str(&format!("${{{FOR_INNER}}}"));
                }
            }
            '"' => scan.enter(Place::Double, 1),
            '$' if rest.starts_with("$'") => scan.enter(Place::Escaped, 2),
            '(' if rest.starts_with("((") => scan.enter(Place::Arithmetic(2), 2),
            '(' => scan.enter(Place::Words(')'), 1),
            // The `)` of a pattern closes nothing.
            'c' if rest.starts_with("case ") && scan.begins_command() => {
                scan.enter(Place::Words(IN_CASE), "case".len());
            }
            'e' if rest.starts_with("esac")
                && scan.begins_command()
                && scan.places.last() == Some(&Place::Words(IN_CASE)) =>
            {
                scan.leave();
            }
            '#' if begins_word() => scan.copy(rest.find('\n').unwrap_or(rest.len())),
            '<' if rest.starts_with("<<<") => scan.copy(3),
            '<' if may_nest && rest.starts_with("<<") => scan.begin_document(),
            '\n' => {
                scan.copy(1);
                let mut added = 0;
                for document in std::mem::take(&mut scan.documents) {
                    added += self.body(scan, &document, added);
                }
            }
            _ => scan.expansion(c),
        }
    }

    /// Fills the body of a here-document. Returns by how much its word has grown, so that no value is taken for its end.
    fn body(&mut self, scan: &mut Scan<'_>, document: &Document, added: usize) -> usize {
        let is_line = |line: &str, end: &str| {
            let line = line.trim_end_matches('\n');
            end == if document.strips_tabs {
                line.trim_start_matches('\t')
            } else {
                line
            }
        };
        let rest = scan.rest();
        let lines = rest.split_inclusive('\n');
        let length = lines.take_while(|line| !is_line(line, &document.end));
        let (body, behind) = rest.split_at(length.map(str::len).sum());
        let filled = match document.is_quoted {
            true if document.is_script => self.nested(body),
            true => placeholder::replace(body, |found| {
                let found = Some(found).filter(|found| !found.has_dollar())?;
                self.values.parameter(found.name).map(str::to_owned)
            }),
            false => {
                let outer = std::mem::replace(&mut self.writes_script, document.is_script);
                let filled = self.scan(body, Place::Document);
                self.writes_script = outer;
                filled
            }
        };
        let is_taken = filled.split('\n').any(|line| is_line(line, &document.end));
        let longest = filled.split('\n').map(str::len).max().unwrap_or(0);
        let suffix = "_".repeat(if is_taken { longest + 1 } else { 0 });
        scan.out.insert_str(document.word_end + added, &suffix);
        scan.out.push_str(&filled);
        scan.at += body.len();
        scan.copy(behind.find('\n').unwrap_or(behind.len()));
        scan.out.push_str(&suffix);
        scan.copy_char();
        suffix.len()
    }

    /// True if the placeholder of a parameter stands here, and was replaced.
    fn put_value(&mut self, scan: &mut Scan<'_>, place: Place) -> bool {
        let behind_name = std::mem::take(&mut scan.behind_name);
        let Some(found) = Placeholder::leading(scan.rest()) else {
            return false;
        };
        // A variable in single quotes is for whoever reads the text later.
        if found.has_dollar() && matches!(place, Place::Single | Place::Escaped) {
            return false;
        }
        let Some(value) = self.values.parameter(found.name) else {
            return false;
        };
        let is_list = matches!(place, Place::Words(_)) && scan.is_in_loop_head();
        let place = if is_list { Place::Document } else { place };
        scan.at += found.written.len();
        if matches!(place, Place::Words(_)) {
            self.uses.unquoted.push(found.name.to_owned());
        } else if self.writes_script && place == Place::Document {
            self.uses.expanded_for_shell.push(found.name.to_owned());
        }
        // Digits before `>` would name a file descriptor.
        let merges = behind_name || scan.rest().starts_with(['<', '>']);
        let is_passed_on = matches!(place, Place::Inner(_))
            && !is_plain(value)
            && !is_assigned(scan.text, found.name);
        let variable = if found.has_dollar() && is_identifier(found.name) && !is_passed_on {
            found.name.to_owned()
        } else if is_plain(value) && !merges {
            scan.out.push_str(value);
            return true;
        } else {
            let next = self.assigned.len();
            let entry = self.assigned.entry(found.name.to_owned());
            format!("berth_value_{}", entry.or_insert((next, value)).0)
        };
        scan.out
            .push_str(&reference(&variable, place, is_plain(value)));
        true
    }
}

/// Follows the quotes of a shell whose text stands in double quotes.
fn inner(scan: &mut Scan<'_>, quote: Option<char>, c: char) {
    let (own, bytes) = match c {
        '\'' => ('\'', 1),
        '\\' if scan.rest().starts_with("\\\"") => ('"', 2),
        _ => return scan.expansion(c),
    };
    let quote = match quote {
        None => Some(own),
        Some(open) => Some(open).filter(|open| *open != own),
    };
    scan.turn_into(Place::Inner(quote), bytes);
}

/// What gives the value of a variable as one word in this place.
fn reference(variable: &str, place: Place, is_plain: bool) -> String {
    let (before, behind) = match place {
        Place::Double | Place::Document | Place::Arithmetic(_) => ("", ""),
        Place::Words(_) => ("\"", "\""),
        Place::Single => ("'\"", "\"'"),
        Place::Escaped => ("'\"", "\"$'"),
        Place::Inner(_) if is_plain => ("", ""),
        Place::Inner(None) => ("\\\"\\", "\\\""),
        Place::Inner(Some('"')) => ("\\", ""),
        Place::Inner(Some(_)) => ("'\\\"\\", "\\\"'"),
    };
    format!("{before}${{{variable}}}{behind}")
}

/// True for a value that is itself in every place.
fn is_plain(value: &str) -> bool {
    let is_inert = |c: char| is_of_name(c) || "./:+-@%".contains(c);
    (1..=MAX_PLAIN_BYTES).contains(&value.len()) && value.chars().all(is_inert)
}

/// A list of arguments: each stays one, and the text of a shell among them is filled as such.
pub(crate) fn arguments(command: &[String], values: &Values<'_>) -> Vec<String> {
    let argument = |(index, text): (usize, &String)| {
        if !is_shell_text(command[..index].iter().rev().map(String::as_str)) {
            return values.argument(text);
        }
        let mut script = Script::new(values);
        let filled = script.fill(text);
        script.finish(&filled)
    };
    command.iter().enumerate().map(argument).collect()
}
