//! A page of Markdown: its blocks of code, its links and its headings.

use std::path::{Path, PathBuf};

use pulldown_cmark::{CodeBlockKind, Event, Options, Parser, Tag, TagEnd};

const OUTSIDE_DOCS: [&str; 5] = [
    "README.md",
    "ARCHITECTURE.md",
    "CONTRIBUTING.md",
    "CHANGELOG.md",
    "sdk/python/README.md",
];

#[derive(Default)]
pub(super) struct Page {
    /// From the repository's root.
    pub(super) path: PathBuf,
    pub(super) text: String,
    pub(super) blocks: Vec<Block>,
    pub(super) links: Vec<String>,
    /// The headings, as links name them.
    pub(super) anchors: Vec<String>,
}

pub(super) struct Block {
    pub(super) line: usize,
    /// Empty if the block names none.
    pub(super) language: String,
    /// The HTML comment right before the block, or empty.
    pub(super) comment: String,
    pub(super) text: String,
}

impl Block {
    /// The name in a first line such as `# train.py`.
    pub(super) fn file_name(&self) -> Option<&str> {
        let name = self.text.lines().next()?.strip_prefix("# ")?;
        (name.contains('.') && !name.contains([' ', '/'])).then_some(name)
    }
}

impl Page {
    pub(super) fn read(path: impl Into<PathBuf>) -> Self {
        let path = path.into();
        let text = std::fs::read_to_string(root().join(&path))
            .unwrap_or_else(|error| panic!("{}: {error}", path.display()));
        let mut page = Self::default();
        let (mut comment, mut words) = (String::new(), String::new());
        for (event, range) in Parser::new_ext(&text, Options::ENABLE_TABLES).into_offset_iter() {
            match event {
                Event::Html(html) => {
                    let inner = html.trim().trim_start_matches("<!--");
                    comment = inner.trim_end_matches("-->").trim().to_owned();
                }
                Event::Text(part) | Event::Code(part) => words.push_str(&part),
                Event::Start(Tag::CodeBlock(kind)) => {
                    words.clear();
                    page.blocks.push(Block {
                        line: text[..range.start].matches('\n').count() + 1,
                        language: match kind {
                            CodeBlockKind::Fenced(language) => language.to_string(),
                            CodeBlockKind::Indented => String::new(),
                        },
                        comment: std::mem::take(&mut comment),
                        text: String::new(),
                    });
                }
                Event::End(TagEnd::CodeBlock) => {
                    page.blocks.last_mut().unwrap().text = std::mem::take(&mut words);
                }
                Event::Start(Tag::Link { dest_url, .. }) => page.links.push(dest_url.to_string()),
                Event::Start(Tag::Heading { .. } | Tag::Paragraph) => {
                    words.clear();
                    comment.clear();
                }
                Event::End(TagEnd::Heading(_)) => page.anchors.push(anchor(&words)),
                _ => {}
            }
        }
        Self { path, text, ..page }
    }
}

/// By GitHub's rule.
fn anchor(heading: &str) -> String {
    let is_kept = |c: &char| c.is_alphanumeric() || "-_".contains(*c);
    let dashed = heading.to_lowercase().replace(' ', "-");
    dashed.chars().filter(is_kept).collect()
}

pub(super) fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap()
}

/// The absolute paths of the files at or below a path of the repository.
pub(super) fn files_below(path: &Path) -> Vec<PathBuf> {
    let path = root().join(path);
    match path.read_dir() {
        Ok(entries) => entries
            .flat_map(|entry| files_below(&entry.unwrap().path()))
            .collect(),
        Err(_) => vec![path],
    }
}

pub(super) fn all() -> Vec<Page> {
    let files = files_below(Path::new("docs"));
    let pages = files
        .iter()
        .filter(|path| path.extension().is_some_and(|end| end == "md"))
        .map(|path| Page::read(path.strip_prefix(root()).unwrap()));
    pages.chain(OUTSIDE_DOCS.map(Page::read)).collect()
}
