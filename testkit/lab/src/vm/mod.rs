//! Runs a program as root in a disposable virtual machine, for kernel features that this machine lacks: IPVS, IPsec,
//! netem and so on.
//!
//! The kernel is Debian's cloud kernel, downloaded once and never installed. It boots from memory in a few seconds.
//! The machine is emulated, so it needs no support by the hardware, but it is some twelve times slower: do not
//! measure times in it. It has no network device except `lo` and those that the program creates. Use network
//! namespaces to simulate several hosts. Standard output, standard error and the exit status are forwarded unchanged.

mod archive;
mod boot;
mod image;
mod kernel;

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};

use crate::skip;

/// The emulator.
const EMULATOR: &str = "qemu-system-x86_64";

/// Required programs and their Debian packages.
const NEEDED: [(&str, &str); 5] = [
    (EMULATOR, "qemu-system-x86"),
    ("busybox", "busybox-static"),
    ("dash", "dash"),
    ("apt-get", "apt"),
    ("dpkg-deb", "dpkg"),
];

/// A program to run, and the configuration of its machine.
#[derive(Clone, Debug)]
pub struct Vm {
    /// Program of this machine, static or dynamic.
    pub program: PathBuf,
    /// Its arguments.
    pub args: Vec<String>,
    /// Its environment, in addition to `PATH` and `HOME`.
    pub env: Vec<(String, String)>,
    /// Files and directories of this machine, with their paths in the virtual one.
    pub files: Vec<(PathBuf, PathBuf)>,
    /// Modules to load first, for those that the kernel does not load on demand.
    pub modules: Vec<String>,
    /// Adds `ip`, `nft`, `ipvsadm` and similar programs, as far as they are installed.
    pub has_tools: bool,
    /// Advances the clocks by one nanosecond for each instruction, and skips idle time. CPU time in the machine is then a count of
    /// instructions, whatever the load of this one. Use one processor with it.
    pub counts_instructions: bool,
    /// Number of processors.
    pub cpus: u32,
    /// Memory in MiB; it also contains all files.
    pub memory_mib: u32,
    /// Time limit.
    pub limit: Duration,
    /// Copies the kernel's messages to standard error.
    pub is_verbose: bool,
}

/// End of a run in which the machine did not fail.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Outcome {
    /// Exit status of the program; after a signal, 128 plus its number.
    Status(u8),
    /// The time limit was reached.
    TimeLimit,
}

impl Vm {
    /// Returns the default machine for a program.
    #[must_use]
    pub fn new(program: &Path) -> Self {
        Self {
            program: program.to_owned(),
            args: Vec::new(),
            env: Vec::new(),
            files: Vec::new(),
            modules: Vec::new(),
            has_tools: false,
            counts_instructions: false,
            cpus: 2,
            memory_mib: 768,
            limit: Duration::from_secs(300),
            is_verbose: false,
        }
    }

    /// Runs the program and forwards its output.
    pub fn run(
        &self,
        stdout: &mut (impl Write + Send),
        stderr: &mut (impl Write + Send),
    ) -> Result<Outcome> {
        let cache = cache()?;
        let kernel = kernel::fetch(&cache)?;
        let base = image::base(&cache, &kernel)?;
        let dir = tempfile::tempdir()?;
        let initrd = dir.path().join("initrd");
        image::write(self, &base, &initrd).context("make the image")?;
        boot::boot(self, &kernel.image, dir.path(), stdout, stderr)
    }
}

/// Returns what is missing to run virtual machines. Downloads the kernel if necessary.
#[must_use]
pub fn missing() -> Option<String> {
    let tried = check().and_then(|()| kernel::fetch(&cache()?));
    tried.err().map(|error| format!("{error:#}"))
}

fn check() -> Result<()> {
    ensure!(
        cfg!(target_arch = "x86_64"),
        "virtual machines need an x86_64 host"
    );
    for (program, package) in NEEDED {
        if let Some(missing) = skip::missing_programs(&[program]) {
            bail!("{missing} (Debian: {package})");
        }
    }
    Ok(())
}

/// Returns the cache directory: `$TESTKIT_VM_CACHE`, or one in the user's home.
fn cache() -> Result<PathBuf> {
    if let Some(dir) = std::env::var_os("TESTKIT_VM_CACHE") {
        return Ok(dir.into());
    }
    let home = std::env::var_os("HOME").context("neither TESTKIT_VM_CACHE nor HOME is set")?;
    Ok(Path::new(&home).join(".cache/networkdb-vm"))
}

/// Runs a program of this machine and returns its output.
fn run(command: &mut Command) -> Result<String> {
    let name = command.get_program().to_string_lossy().into_owned();
    let output = command
        .stdin(Stdio::null())
        .output()
        .with_context(|| format!("start {name}; is it installed?"))?;
    let error = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{name}: {}", error.trim());
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
