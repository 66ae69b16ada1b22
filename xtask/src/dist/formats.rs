//! Packs one tree of files as a deb, an rpm or a tar file.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fs, io};

use super::{ARCHITECTURES, PROGRAMS, control, libraries, output, remove_dir, report};

/// A kind of package.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Format {
    Deb,
    Rpm,
    Tar,
}

/// The files of the packages of one architecture.
#[derive(Debug)]
pub(super) struct Content<'a> {
    /// The checkout.
    pub(super) root: &'a Path,
    pub(super) tree: &'a Path,
    pub(super) version: &'a str,
    /// Its name in Debian.
    pub(super) architecture: &'a str,
}

impl Format {
    const ALL: [Self; 3] = [Self::Deb, Self::Rpm, Self::Tar];

    pub(super) fn parse(name: &str) -> Option<Self> {
        Self::ALL
            .into_iter()
            .find(|it| it.extension().split('.').next() == Some(name))
    }

    /// Returns the wanted formats, or without any, all that this machine can build.
    pub(super) fn select(wanted: &[Self]) -> Result<Vec<Self>, String> {
        let mut selected = Vec::new();
        for format in if wanted.is_empty() {
            &Self::ALL
        } else {
            wanted
        } {
            match output(format.tool().arg("--version")) {
                Ok(_) => selected.push(*format),
                Err(error) if wanted.is_empty() && *format != Self::Tar => {
                    report(&format!("no {} is built: {error}", format.extension()))
                }
                Err(error) => return Err(error),
            }
        }
        Ok(selected)
    }

    fn extension(self) -> &'static str {
        match self {
            Self::Deb => "deb",
            Self::Rpm => "rpm",
            Self::Tar => "tar.gz",
        }
    }

    fn tool(self) -> Command {
        Command::new(match self {
            Self::Deb => "dpkg-deb",
            Self::Rpm => "rpmbuild",
            Self::Tar => "tar",
        })
    }
}

impl Content<'_> {
    /// Returns the end of a package's name, by which the install script finds it.
    fn suffix(&self, format: Format) -> String {
        format!("_{}.{}", self.architecture, format.extension())
    }

    /// Removes the packages of earlier builds, so that `networkdb_*.deb` names the new one.
    pub(super) fn remove_packages(&self, dir: &Path) -> io::Result<()> {
        let mut names = packages_in(dir)?;
        names.retain(|name| {
            Format::ALL
                .iter()
                .any(|it| name.ends_with(&self.suffix(*it)))
        });
        names
            .iter()
            .try_for_each(|it| fs::remove_file(dir.join(it)))
    }

    /// Writes a package to a directory, and returns its path.
    pub(super) fn pack(&self, format: Format, dir: &Path) -> Result<PathBuf, String> {
        let name = format!("networkdb_{}{}", self.version, self.suffix(format));
        let (package, work, mut tool) = (dir.join(&name), dir.join("rpmbuild"), format.tool());
        match format {
            Format::Deb => {
                self.write_control()?;
                tool.args(["--root-owner-group", "--build"])
                    .args([self.tree, &package]);
            }
            Format::Rpm => {
                let cpu = ARCHITECTURES.iter().find(|it| it.0 == self.architecture);
                tool.args(["-bb", "--target", cpu.ok_or("unknown architecture")?.1]);
                for (key, path) in [("_topdir", &*work), ("_rpmdir", dir), ("tree", self.tree)] {
                    tool.args(["--define", &format!("{key} {}", path.display())]);
                }
                tool.args(["--define", &format!("_rpmfilename {name}")]);
                tool.args([
                    "--define",
                    &format!("number {}", self.version.replace('-', "~")),
                ]);
                tool.arg(self.root.join("packaging/rpm/networkdb.spec"));
            }
            // It has no units, because `networkdb up` writes them.
            Format::Tar => {
                tool.args(["--owner=0", "--group=0", "--sort=name", "-czf"])
                    .arg(&package);
                tool.arg("-C")
                    .arg(self.tree.join("usr"))
                    .args(["bin", "share"]);
            }
        }
        output(&mut tool)?;
        remove_dir(&work)?;
        Ok(package)
    }

    fn write_control(&self) -> Result<(), String> {
        let mut versions = Command::new("readelf");
        versions.args(["--version-info", "--wide"]);
        let versions =
            output(versions.args(PROGRAMS.map(|name| self.tree.join("usr/bin").join(name))))?;
        let text = control(self.version, self.architecture, &libraries(&versions));
        fs::write(self.tree.join("DEBIAN/control"), text).map_err(|error| error.to_string())
    }
}

/// Adds the install script to a directory, and the checksums of all its packages.
pub(super) fn write_checksums(root: &Path, dir: &Path) -> Result<(), String> {
    let failed = |error| format!("{}: {error}", dir.display());
    fs::copy(root.join("packaging/install.sh"), dir.join("install.sh")).map_err(failed)?;
    let mut sums = Command::new("sha256sum");
    sums.current_dir(dir)
        .arg("install.sh")
        .args(packages_in(dir).map_err(failed)?);
    fs::write(dir.join("SHA256SUMS"), output(&mut sums)?).map_err(failed)
}

fn packages_in(dir: &Path) -> io::Result<Vec<String>> {
    let names = fs::read_dir(dir)?.map(|it| Ok(it?.file_name().to_string_lossy().into_owned()));
    let mut names = names.collect::<io::Result<Vec<_>>>()?;
    names.retain(|it| it.starts_with("networkdb_"));
    names.sort();
    Ok(names)
}
