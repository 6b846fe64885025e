//! The code blocks of a page of the manual.

use anyhow::Context;
use std::path::Path;

pub struct Page {
    text: String,
}

impl Page {
    pub fn read(path: &Path) -> anyhow::Result<Page> {
        let text = std::fs::read_to_string(path).with_context(|| format!("reading {}", path.display()))?;
        Ok(Page { text })
    }

    /// The blocks between a heading and the next one. Fails unless there are `N`, so that no block is left out.
    pub fn blocks<const N: usize>(&self, heading: &str) -> anyhow::Result<[String; N]> {
        let is_heading = |line: &&str| line.starts_with('#') && line.trim_start_matches('#').trim() == heading;
        let mut lines = self.text.lines().skip_while(|line| !is_heading(line)).skip(1);
        let mut blocks = Vec::new();
        while let Some(line) = lines.next().filter(|line| !line.starts_with('#')) {
            let Some((indent, _)) = line.split_once("```") else {
                continue;
            };
            let content = lines.by_ref().take_while(|line| line.trim() != "```");
            let content = content.map(|line| format!("{}\n", line.strip_prefix(indent).unwrap_or(line)));
            blocks.push(content.collect::<String>());
        }
        let count = blocks.len();
        let blocks = blocks.try_into().ok();
        blocks.with_context(|| format!("the section {heading:?} has {count} code blocks, and the suite runs {N}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn section_has_its_own_blocks_without_indentation() {
        let text = "## A\n```sh\n# comment\none\n```\n1. Step\n\n   ```sh\n   two\n     three\n   ```\n### B\n```\nfour\n```\n";
        let page = Page { text: text.into() };
        assert_eq!(page.blocks("A").unwrap(), ["# comment\none\n", "two\n  three\n"]);
        assert_eq!(page.blocks("B").unwrap(), ["four\n"]);
        assert!(page.blocks::<1>("A").is_err());
        assert!(page.blocks::<1>("C").is_err());
    }
}
