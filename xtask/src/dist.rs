//! `cargo xtask dist`: builds a deb, an rpm and a tar file for this machine, with their checksums and an install script.
//!
//! `--format deb|rpm|tar` selects some. Without it, one whose tool is missing is left out with a warning.
//! `--target TRIPLE` builds for another target of the compiler. `amd64` and `arm64` are short for the static musl targets.
//! `--binaries DIR` packages programs that exist, and `--version VERSION` sets another version. Both serve tests.

mod formats;

use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use self::formats::{Content, Format};

/// The programs.
const PROGRAMS: [&str; 3] = ["networkdb", "ssd", "diagnosticClient"];

/// Programs whose man page is their `--help`, with a description.
const PLAIN: [(&str, &str); 2] = [
    ("ssd", "check the load balancing of this host"),
    ("diagnosticClient", "query a diagnostic server"),
];

/// Architectures of Debian, with their name in the targets of the compiler.
const ARCHITECTURES: [(&str, &str); 2] = [("amd64", "x86_64"), ("arm64", "aarch64")];

const USAGE: &str =
    "usage: cargo xtask dist [--format deb|rpm|tar]... [--target TRIPLE]... [amd64] [arm64]";

/// Packages to build.
#[derive(Debug, Eq, PartialEq)]
struct Options {
    /// Targets of the compiler. `None` is this machine.
    targets: Vec<Option<String>>,
    formats: Vec<Format>,
    binaries: Option<PathBuf>,
    version: Option<String>,
}

/// Builds the packages that the arguments select, and returns the paths of those in the first format.
pub(crate) fn run(args: &[String]) -> Result<Vec<PathBuf>, String> {
    let options = parse(args)?;
    // Fails before the long build if a tool is missing.
    let formats = Format::select(&options.formats)?;
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let root = root.parent().ok_or("no workspace")?;
    let target_dir = std::env::var_os("CARGO_TARGET_DIR").unwrap_or_else(|| "target".into());
    let target_dir = root.join(target_dir);
    let dir = target_dir.join("dist");
    let version = options.version.unwrap_or_else(|| version(root));
    let mut packages = Vec::new();
    for target in &options.targets {
        let target = target.as_deref();
        let architecture = architecture(target)?;
        let binaries = match &options.binaries {
            Some(dir) => dir.clone(),
            None => build(root, &target_dir, target)?,
        };
        let manuals = dir.join("manuals");
        match architecture == self::architecture(None)? {
            true => write_manuals(&binaries, &manuals)?,
            false => write_manuals(&build(root, &target_dir, None)?, &manuals)?,
        }
        let tree = dir.join(architecture);
        remove_dir(&tree)?;
        fill(root, &tree, &binaries, &manuals).map_err(|error| format!("{error}"))?;
        let mut gzip = Command::new("gzip");
        output(gzip.arg("-9nr").arg(tree.join("usr/share/man")))?;
        let content = Content {
            root,
            tree: &tree,
            version: &version,
            architecture,
        };
        content
            .remove_packages(&dir)
            .map_err(|error| error.to_string())?;
        for format in &formats {
            let package = content.pack(*format, &dir)?;
            match *format == formats[0] {
                true => packages.push(package),
                false => report(&format!("also built {}", package.display())),
            }
        }
    }
    formats::write_checksums(root, &dir)?;
    Ok(packages)
}

fn report(line: &str) {
    // The packages do not depend on it.
    drop(writeln!(io::stderr(), "dist: {line}"));
}

fn parse(args: &[String]) -> Result<Options, String> {
    let mut options = Options {
        targets: Vec::new(),
        formats: Vec::new(),
        binaries: None,
        version: None,
    };
    let mut args = args.iter();
    while let Some(arg) = args.next() {
        let mut value = || args.next().ok_or(format!("{arg} needs a value"));
        match arg.as_str() {
            "--format" => options.formats.push(Format::parse(value()?).ok_or(USAGE)?),
            "--binaries" => options.binaries = Some(value()?.into()),
            "--version" => options.version = Some(value()?.clone()),
            "--target" => options.targets.push(Some(value()?.clone())),
            name => {
                let known = ARCHITECTURES.iter().find(|(known, _)| *known == name);
                let (_, cpu) = known.ok_or(USAGE)?;
                options
                    .targets
                    .push(Some(format!("{cpu}-unknown-linux-musl")));
            }
        }
    }
    if options.targets.is_empty() {
        options.targets.push(None);
    }
    Ok(options)
}

/// Returns a version that sorts after those of earlier commits, so that apt upgrades the package.
fn version(root: &Path) -> String {
    let mut git = Command::new("git");
    git.current_dir(root).env("TZ", "UTC");
    git.args(["log", "-1", "--no-show-signature", "--format=+git%cd.%h"]);
    // An archive has no history.
    let commit = output(git.arg("--date=format-local:%Y%m%d%H%M%S")).unwrap_or_default();
    format!("{}{}", env!("CARGO_PKG_VERSION"), commit.trim())
}

/// Returns Debian's name for the architecture of a target.
fn architecture(target: Option<&str>) -> Result<&'static str, String> {
    let target = target.unwrap_or(std::env::consts::ARCH);
    let cpu = target.split('-').next();
    let known = ARCHITECTURES.iter().find(|(_, known)| Some(*known) == cpu);
    let known = known.map(|(name, _)| *name);
    known.ok_or(format!("{target}: packages exist for x86_64 and aarch64"))
}

/// Builds the default members of the workspace, and returns the directory of their programs.
fn build(root: &Path, target_dir: &Path, target: Option<&str>) -> Result<PathBuf, String> {
    let mut cargo = Command::new("cargo");
    cargo.current_dir(root).arg("build");
    cargo.args(["--locked", "--release", "--bins", "--target-dir"]);
    cargo.arg(target_dir);
    // Build scripts watch the variables that cargo has set for this program, and would compile half of the crates again.
    for (variable, _) in std::env::vars_os() {
        let text = variable.to_string_lossy();
        if text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_") {
            cargo.env_remove(&variable);
        }
    }
    if let Some(target) = target {
        cargo.args(["--target", target]);
        if architecture(Some(target))? != architecture(None)? {
            // Debian's cross compiler, for example of the package gcc-aarch64-linux-gnu.
            let cpu = target.split('-').next().unwrap_or_default();
            let (compiler, name) = (format!("{cpu}-linux-gnu-gcc"), target.replace('-', "_"));
            let linker = format!("CARGO_TARGET_{}_LINKER", name.to_uppercase());
            let unset = [format!("CC_{name}"), linker].into_iter();
            let unset = unset.filter(|variable| std::env::var_os(variable).is_none());
            cargo.envs(unset.map(|variable| (variable, &compiler)));
        }
    }
    output(cargo.stderr(Stdio::inherit()))?;
    Ok(target_dir.join(target.unwrap_or_default()).join("release"))
}

/// Writes man pages and shell completions, with the programs in `binaries`.
fn write_manuals(binaries: &Path, dir: &Path) -> Result<(), String> {
    remove_dir(dir)?;
    let program = |name| Command::new(binaries.join(name));
    output(program("networkdb").arg("manual").arg(dir))?;
    for (name, description) in PLAIN {
        let help = output(program(name).arg("--help"))?;
        let help = help.replace('\\', "\\e").replace("\n.", "\n\\&.");
        let page = format!(
            ".TH {name} 1\n.SH NAME\n{name} \\- {description}\n.SH DESCRIPTION\n.nf\n{help}"
        );
        let path = dir.join(format!("{name}.1"));
        fs::write(&path, page).map_err(|error| format!("{}: {error}", path.display()))?;
    }
    Ok(())
}

/// Returns the packages of the shared libraries in the output of `readelf --version-info`. Static programs need none.
fn libraries(versions: &str) -> Vec<String> {
    let glibc = versions.split("Name: GLIBC_").skip(1).filter_map(|rest| {
        let numbers = rest.split_whitespace().next()?.split('.');
        numbers
            .map(|it| it.parse().ok())
            .collect::<Option<Vec<u32>>>()
    });
    let glibc = glibc.max().map(|version| {
        let numbers: Vec<String> = version.iter().map(u32::to_string).collect();
        format!("libc6 (>= {})", numbers.join("."))
    });
    let gcc = versions.contains("libgcc_s.so.1");
    let gcc = gcc.then(|| "libgcc-s1".to_owned());
    glibc.into_iter().chain(gcc).collect()
}

/// Copies all files of the package to their places.
fn fill(root: &Path, tree: &Path, binaries: &Path, manuals: &Path) -> io::Result<()> {
    let copy = |from: &Path, to: &str, mode: u32| {
        let to = tree.join(to);
        if let Some(dir) = to.parent() {
            fs::create_dir_all(dir)?;
        }
        // The umask of the builder must not decide who can read the installed files.
        for dir in to.ancestors().skip(1).filter(|dir| dir.starts_with(tree)) {
            fs::set_permissions(dir, fs::Permissions::from_mode(0o755))?;
        }
        fs::copy(from, &to)?;
        fs::set_permissions(&to, fs::Permissions::from_mode(mode))
    };
    for program in PROGRAMS {
        copy(
            &binaries.join(program),
            &format!("usr/bin/{program}"),
            0o755,
        )?;
    }
    let plugins = tree.join("usr/libexec/netavark");
    fs::create_dir_all(&plugins)?;
    for dir in plugins.ancestors().take(2) {
        fs::set_permissions(dir, fs::Permissions::from_mode(0o755))?;
    }
    std::os::unix::fs::symlink("../../bin/networkdb", plugins.join("networkdb"))?;
    for script in ["postinst", "prerm", "postrm"] {
        let from = root.join("packaging/debian").join(script);
        copy(&from, &format!("DEBIAN/{script}"), 0o755)?;
    }
    let hooks = root.join("packaging/hooks");
    copy(&hooks, "usr/lib/networkdb/hooks", 0o755)?;
    for unit in fs::read_dir(root.join("packaging/systemd"))? {
        let unit = unit?;
        let name = unit.file_name().to_string_lossy().into_owned();
        let dir = match name.ends_with(".conf") {
            true => "usr/lib/sysusers.d",
            false => "usr/lib/systemd/system",
        };
        copy(&unit.path(), &format!("{dir}/{name}"), 0o644)?;
    }
    for manual in fs::read_dir(manuals)? {
        let manual = manual?;
        let name = manual.file_name().to_string_lossy().into_owned();
        let to = match name.rsplit_once('.') {
            Some((_, "1")) => format!("usr/share/man/man1/{name}"),
            Some((program, "bash")) => format!("usr/share/bash-completion/completions/{program}"),
            Some((_, "fish")) => format!("usr/share/fish/vendor_completions.d/{name}"),
            Some(_) | None => format!("usr/share/zsh/vendor-completions/{name}"),
        };
        copy(&manual.path(), &to, 0o644)?;
    }
    let documents = "usr/share/doc/networkdb";
    copy(
        &root.join("LICENSE"),
        &format!("{documents}/copyright"),
        0o644,
    )?;
    // The same layout as in the repository, so that links work.
    for path in [
        "README.md",
        "CHANGELOG.md",
        "ROADMAP.md",
        "SECURITY.md",
        "docs",
    ] {
        for file in files(&root.join(path))? {
            let name = file.strip_prefix(root).map_err(io::Error::other)?;
            copy(&file, &format!("{documents}/{}", name.display()), 0o644)?;
        }
    }
    Ok(())
}

/// Returns a file, or all files below a directory.
fn files(path: &Path) -> io::Result<Vec<PathBuf>> {
    if !path.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let mut found = Vec::new();
    for entry in fs::read_dir(path)? {
        found.extend(files(&entry?.path())?);
    }
    Ok(found)
}

fn control(version: &str, architecture: &str, libraries: &[String]) -> String {
    let libraries: String = libraries.iter().map(|it| format!("{it}, ")).collect();
    let name = std::env::var("DEBFULLNAME").unwrap_or_else(|_| "NetworkDB developers".to_owned());
    let address = std::env::var("DEBEMAIL")
        .map(|it| format!(" <{it}>"))
        .unwrap_or_default();
    format!(
        "Package: networkdb
Version: {version}
Architecture: {architecture}
Maintainer: {name}{address}
Section: net
Priority: optional
Depends: {libraries}nftables, systemd, init-system-helpers
Recommends: iproute2
Description: connect containers on many hosts
 Containers of many hosts reach each other by name, also those of Docker,
 Podman and containerd. There is no server to run: the hosts find each other
 and share what they know.
"
    )
}

fn remove_dir(dir: &Path) -> Result<(), String> {
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(format!("{}: {error}", dir.display()))
        }
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Runs a command, and returns its standard output followed by its standard error.
fn output(command: &mut Command) -> Result<String, String> {
    let program = command.get_program().display().to_string();
    let output = command.output();
    let output = output.map_err(|error| format!("cannot run {program}: {error}"))?;
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    match output.status.success() {
        true => Ok(text),
        false => Err(format!("{program}: {}\n{text}", output.status)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_machine_is_the_default_target() {
        let targets = |args: &[&str]| {
            let args: Vec<String> = args.iter().map(ToString::to_string).collect();
            parse(&args).map(|options| options.targets)
        };
        assert_eq!(targets(&[]), Ok(vec![None]));
        let both = ["aarch64-unknown-linux-musl", "x86_64-unknown-linux-gnu"];
        let expected = both.map(|it| Some(it.to_owned())).to_vec();
        assert_eq!(targets(&["arm64", "--target", both[1]]), Ok(expected));
        assert_eq!(architecture(Some(both[0])), Ok("arm64"));
        assert!(architecture(Some("riscv64gc-unknown-linux-gnu")).is_err());
        assert_eq!(targets(&["i386"]), Err(USAGE.to_owned()));
    }

    #[test]
    fn package_needs_the_newest_glibc_that_a_program_names() {
        let versions = "File: libgcc_s.so.1  Cnt: 1\n Name: GCC_3.0  Flags: none\n\
            Name: GLIBC_2.9  Flags: none\n Name: GLIBC_2.34  Flags: none\n\
            Name: GLIBC_2.2.5  Flags: none\n Name: GLIBC_ABI_DT_RELR  Flags: none";
        assert_eq!(libraries(versions), ["libc6 (>= 2.34)", "libgcc-s1"]);
        assert!(libraries("No version information found in this file.").is_empty());
    }
}
