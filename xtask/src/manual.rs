//! Holds the manual to its budgets of words, as `wc -w` counts them.
//!
//! A task page says what to type and what happens. If it outgrows its budget, move its exceptions to the reference.

use std::path::Path;
use std::{fs, io};

/// Budgets of the README, the task pages and the guides.
const PAGES: [(&str, usize); 28] = [
    ("README.md", 720),
    ("docs/concepts.md", 830),
    ("docs/docker.md", 740),
    ("docs/firewall.md", 680),
    ("docs/hosts.md", 1_100),
    ("docs/install.md", 440),
    ("docs/nat.md", 780),
    ("docs/networks.md", 1_020),
    ("docs/podman.md", 540),
    ("docs/security.md", 760),
    ("docs/services.md", 1_060),
    ("docs/troubleshooting.md", 1_190),
    ("docs/tutorial.md", 1_100),
    ("docs/upgrading.md", 1_340),
    ("docs/guides/compose.md", 390),
    ("docs/guides/fast-path.md", 510),
    ("docs/guides/isolation.md", 400),
    ("docs/guides/kamal.md", 210),
    ("docs/guides/monitoring.md", 340),
    ("docs/guides/nomad.md", 210),
    ("docs/guides/provisioning.md", 380),
    ("docs/guides/ssh-tunnel.md", 150),
    ("docs/guides/swarm.md", 1_200),
    ("docs/guides/tables.md", 390),
    ("docs/guides/traefik.md", 420),
    ("docs/guides/untrusted-server.md", 440),
    // Releases print these paths, so they stay as links to the reference.
    ("docs/OPERATORS.md", 20),
    ("docs/performance.md", 20),
];

/// Limit of the sum of [`PAGES`].
const PAGES_MAX: usize = 17_380;

/// Budget of all pages in `docs/reference`.
const REFERENCE_MAX: usize = 37_700;

/// Returns the findings of a checkout.
pub(crate) fn check(root: &Path) -> io::Result<Vec<String>> {
    let mut files = vec![root.join("README.md")];
    crate::collect(&root.join("docs"), "md", &mut files)?;
    files.sort();
    let (mut findings, mut reference) = (Vec::new(), 0);
    for file in files {
        let words = fs::read_to_string(&file)?.split_whitespace().count();
        let name = file.strip_prefix(root).unwrap_or(&file).to_string_lossy();
        match PAGES.iter().find(|(page, _)| *page == name) {
            Some((_, budget)) if words > *budget => {
                findings.push(format!("{name}: {words} words, the budget is {budget}"));
            }
            Some(_) => {}
            None if name.starts_with("docs/reference/") => reference += words,
            None if name.starts_with("docs/internals/") => {}
            None => findings.push(format!("{name}: no budget in {}", file!())),
        }
    }
    let budgets = PAGES.iter().map(|(_, budget)| budget).sum();
    for (name, words, limit) in [
        ("docs/reference", reference, REFERENCE_MAX),
        (file!(), budgets, PAGES_MAX),
    ] {
        if words > limit {
            findings.push(format!(
                "{name}: {words} words in all, the limit is {limit}"
            ));
        }
    }
    Ok(findings)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_pages_and_pages_without_a_budget_are_reported() {
        let root = tempfile::tempdir().unwrap();
        let write = |name: &str, words| {
            let path = root.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, "word\n".repeat(words)).unwrap();
        };
        write("README.md", 720);
        write("docs/reference/a.md", 30_000);
        write("docs/reference/b.md", REFERENCE_MAX - 30_000);
        write("docs/internals/a.md", 50_000);
        assert_eq!(check(root.path()).unwrap(), [""; 0]);
        write("README.md", 721);
        write("docs/guides/new.md", 1);
        write("docs/reference/c.md", 1);
        let wanted = [
            "README.md: 721 words, the budget is 720",
            "docs/guides/new.md: no budget in xtask/src/manual.rs",
            &format!(
                "docs/reference: {} words in all, the limit is {REFERENCE_MAX}",
                REFERENCE_MAX + 1
            ),
        ];
        assert_eq!(check(root.path()).unwrap(), wanted);
    }
}
