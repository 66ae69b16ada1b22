//! Checks the links and images of all Markdown files.

use std::path::Path;

use anyhow::{Result, ensure};

use super::{markdown_files, read, workspace};

/// Texts before and after the target of a link or an image.
const DELIMITERS: [(&str, char); 3] = [("](", ')'), (" src=\"", '"'), (" srcset=\"", '"')];

/// A page that a release names in its output, and a text of the topic that it is named for.
struct Printed {
    page: &'static str,
    topic: &'static str,
}

/// No entry may be removed, because the releases stay in use.
const PRINTED: [Printed; 4] = [
    // The alert rules of 0.1.0 and 0.1.1.
    Printed {
        page: "docs/OPERATORS.md",
        topic: "\n## Dropped messages\n",
    },
    // The alert rules since 0.1.2.
    Printed {
        page: "docs/reference/metrics.md",
        topic: "\n## Dropped messages\n",
    },
    // `bench` of 0.1.2 to 0.1.4.
    Printed {
        page: "docs/performance.md",
        topic: "Docker, recorded",
    },
    // The notes of each release.
    Printed {
        page: "CHANGELOG.md",
        topic: "\n## 0.1.4\n",
    },
];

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

#[test]
fn links_that_releases_print_lead_to_their_topics() -> Result<()> {
    for Printed { page, topic } in PRINTED {
        // The page has the topic, or leads to a page that has it.
        let text = read(page)?;
        let mut texts = vec![text.clone()];
        for link in prose(&text).flat_map(links).take(1) {
            let file = Path::new(page).with_file_name(link.split('#').next().unwrap_or(link));
            texts.extend(read(&file.to_string_lossy()));
        }
        assert!(texts.iter().any(|it| it.contains(topic)), "{page}: {topic}");
    }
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
