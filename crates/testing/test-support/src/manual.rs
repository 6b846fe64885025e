//! Reads the Markdown files of the repository, so that tests can compare them with the product.

use pulldown_cmark::{CodeBlockKind, Event, Options, Tag, TagEnd};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

#[derive(Default)]
pub struct Page {
    pub anchors: BTreeSet<String>,
    pub links: Vec<String>,
    /// Language and text.
    pub blocks: Vec<(String, String)>,
    pub inline_code: Vec<String>,
}

impl Page {
    /// The words of each command in its shell examples.
    pub fn commands(&self) -> impl Iterator<Item = Vec<String>> {
        let scripts = self
            .blocks
            .iter()
            .filter(|(language, _)| ["sh", "console"].contains(&language.as_str()));
        scripts.flat_map(|(_, script)| commands(script))
    }
}

/// The top of the repository.
pub fn root() -> &'static Path {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../../.."))
}

pub fn read(path: impl AsRef<Path>) -> String {
    std::fs::read_to_string(root().join(path)).expect("the file can be read")
}

/// As GitHub and mdBook derive it from a heading.
fn anchor(heading: &str) -> String {
    let kept = heading.chars().filter(|c| c.is_alphanumeric() || " -_".contains(*c));
    kept.collect::<String>().to_lowercase().replace(' ', "-")
}

fn parse(markdown: &str) -> Page {
    let (mut page, mut text, mut language) = (Page::default(), String::new(), String::new());
    for event in pulldown_cmark::Parser::new_ext(markdown, Options::ENABLE_TABLES) {
        match event {
            Event::Start(Tag::Heading { .. }) => text.clear(),
            Event::Start(Tag::CodeBlock(kind)) => {
                text.clear();
                language = match kind {
                    CodeBlockKind::Fenced(name) => name.into_string(),
                    CodeBlockKind::Indented => String::new(),
                };
            }
            Event::Start(Tag::Link { dest_url, .. } | Tag::Image { dest_url, .. }) => {
                page.links.push(dest_url.into_string())
            }
            Event::End(TagEnd::Heading(_)) => drop(page.anchors.insert(anchor(&text))),
            Event::End(TagEnd::CodeBlock) => page.blocks.push((language.clone(), text.clone())),
            Event::Text(part) => text.push_str(&part),
            Event::Code(code) => {
                text.push_str(&code);
                page.inline_code.push(code.into_string());
            }
            _ => {}
        }
    }
    page
}

pub fn pages() -> BTreeMap<PathBuf, Page> {
    let directories = [
        "",
        "docs",
        "e2e",
        "docs/runbooks",
        "docs/decisions",
        "charts/quorate",
        "charts/etcd",
    ];
    let entries = directories.map(|directory| std::fs::read_dir(root().join(directory)).expect("the directory exists"));
    let paths = entries
        .into_iter()
        .flatten()
        .map(|entry| entry.expect("an entry").path());
    let markdown = paths.filter(|path| path.extension().is_some_and(|extension| extension == "md"));
    markdown
        .map(|path| (path.canonicalize().expect("it exists"), parse(&read(&path))))
        .collect()
}

/// Fails with all problems that `check` finds, or if it has examined fewer than `at_least` items.
pub fn check_pages(at_least: usize, mut check: impl FnMut(&Path, &Page) -> Vec<Result<(), String>>) {
    let (mut count, mut problems) = (0, Vec::new());
    for (path, page) in pages() {
        for result in check(&path, &page) {
            count += 1;
            problems.extend(result.err().map(|problem| format!("{}: {problem}", path.display())));
        }
    }
    assert!(problems.is_empty(), "{}", problems.join("\n"));
    assert!(count >= at_least, "only {count} items were checked");
}

/// The words of each command in a script, without redirections.
fn commands(script: &str) -> Vec<Vec<String>> {
    let script = script.replace("\\\n", " ");
    let lines = script
        .lines()
        .filter_map(|line| shlex::split(line.trim_start_matches("$ ")));
    let split = |words: Vec<String>| {
        let is_separator = |word: &String| ["|", "&&", "||", "&", ";", ">", ">>", "<"].contains(&word.as_str());
        words.split(is_separator).map(<[String]>::to_vec).collect::<Vec<_>>()
    };
    lines.flat_map(split).collect()
}
