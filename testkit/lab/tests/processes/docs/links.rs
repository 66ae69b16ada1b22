//! Checks the links and images of all Markdown files.

use anyhow::{Result, ensure};

use super::{markdown_files, read, workspace};

/// Texts before and after the target of a link or an image.
const DELIMITERS: [(&str, char); 3] = [("](", ')'), (" src=\"", '"'), (" srcset=\"", '"')];

#[test]
fn links_between_documents_are_valid() -> Result<()> {
    let pages = markdown_files()?;
    for page in ["README.md", "docs/reference/api.md", "testkit/README.md"] {
        ensure!(pages.iter().any(|it| it == page), "no {page} in {pages:?}");
    }
    let mut broken = Vec::new();
    for page in pages {
        let text = read(&page)?;
        for link in prose(&text).flat_map(links) {
            if !link.contains("://") && !has_target(&page, link)? {
                broken.push(format!("{page}: {link}"));
            }
        }
    }
    assert!(broken.is_empty(), "broken links: {broken:#?}");
    Ok(())
}

/// On crates.io and docs.rs, a relative link in the library's README leads nowhere.
#[test]
fn published_readme_links_to_no_file() -> Result<()> {
    let text = read("networkdb/README.md")?;
    let is_file = |link: &&str| !link.starts_with('#') && !link.contains("://");
    let files: Vec<&str> = prose(&text).flat_map(links).filter(is_file).collect();
    assert!(files.is_empty(), "{files:?}");
    Ok(())
}

/// Returns true if the file and the section of a link exist.
fn has_target(page: &str, link: &str) -> Result<bool> {
    let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
    let path = match file {
        "" => workspace().join(page),
        file => workspace().join(page).with_file_name(file),
    };
    if anchor.is_empty() || !path.exists() {
        return Ok(path.exists());
    }
    let target = std::fs::read_to_string(path)?;
    let mut titles = prose(&target).filter(|line| line.starts_with('#'));
    Ok(titles.any(|title| anchor_of(title) == anchor))
}

/// Returns the lines outside of code blocks, in which `#` is a prompt and no heading.
fn prose(text: &str) -> impl Iterator<Item = &str> {
    let mut is_code = false;
    text.lines().filter(move |line| {
        is_code ^= line.trim_start().starts_with("```");
        !is_code
    })
}

/// Returns the targets of the links and images in a line.
fn links(line: &str) -> impl Iterator<Item = &str> {
    DELIMITERS.into_iter().flat_map(move |(start, end)| {
        let rests = line.split(start).skip(1);
        rests.filter_map(move |rest| rest.split(end).next())
    })
}

/// Returns the anchor of a heading.
fn anchor_of(title: &str) -> String {
    let title = title.trim_start_matches('#').trim().to_lowercase();
    let kept = title
        .chars()
        .filter(|it| it.is_alphanumeric() || " -_".contains(*it));
    kept.map(|it| if it == ' ' { '-' } else { it }).collect()
}
