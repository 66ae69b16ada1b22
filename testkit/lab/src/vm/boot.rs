//! Starts the virtual machine, forwards the program's output, and determines its exit status.

use std::fs;
use std::io::{self, ErrorKind, Read as _, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};

use super::{EMULATOR, Outcome, Vm};
use crate::e2e::process::now;

/// Interval between checks whether the machine has exited.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Lines of output that an error includes.
const ERROR_LINES: usize = 30;

/// Kernel command line. The emulator's clock is reliable, and mitigations are not needed.
const KERNEL: &str =
    "console=ttyS0 quiet panic=-1 tsc=reliable mitigations=off random.trust_cpu=on";

/// Boots the image `initrd` of a directory.
pub(super) fn boot(
    vm: &Vm,
    kernel: &Path,
    dir: &Path,
    stdout: &mut (impl Write + Send),
    stderr: &mut (impl Write + Send),
) -> Result<Outcome> {
    let lines = ["stdout", "stderr"].map(|name| dir.join(name));
    let [out, err] = [
        UnixListener::bind(&lines[0])?,
        UnixListener::bind(&lines[1])?,
    ];
    let qemu = fs::File::create(dir.join("qemu"))?;
    let mut command = emulator(vm, kernel, dir);
    command
        .stdin(Stdio::null())
        .stderr(qemu.try_clone()?)
        .stdout(qemu);
    let mut child = command.spawn().context("start the emulator")?;
    let (has_ended, forwarded) = thread::scope(|scope| {
        let out = scope.spawn(|| forward(&out, stdout));
        let err = scope.spawn(|| forward(&err, stderr));
        let has_ended = wait(&mut child, vm.limit);
        // Unblocks the threads if the emulator never connected.
        for line in &lines {
            drop(UnixStream::connect(line));
        }
        let forwarded = [out, err].map(|thread| thread.join());
        (has_ended, forwarded)
    });
    for outcome in forwarded {
        outcome
            .ok()
            .context("a reader panicked")?
            .context("forward the program's output")?;
    }
    if vm.is_verbose {
        stderr.write_all(&fs::read(dir.join("console"))?)?;
    }
    if !has_ended? {
        return Ok(Outcome::TimeLimit);
    }
    let status = fs::read_to_string(dir.join("status")).unwrap_or_default();
    match status.trim().parse() {
        Ok(status) => Ok(Outcome::Status(status)),
        Err(_) => bail!(
            "the machine stopped without an exit status:\n{}",
            last_lines(dir)
        ),
    }
}

fn emulator(vm: &Vm, kernel: &Path, dir: &Path) -> Command {
    let file = |name: &str| dir.join(name).display().to_string();
    // Killed when this process ends.
    let mut command = Command::new("setpriv");
    command.args(["--pdeathsig", "KILL", EMULATOR]);
    // Emulated, because KVM inside a virtual machine may run only special kernels.
    if vm.counts_instructions {
        // Cryptography uses AVX2, as on real processors. With fast string operations, each copied byte would count as an instruction.
        command.args(["-accel", "tcg", "-cpu", "max,-erms,-fsrm,-la57"]);
        command.args(["-icount", "shift=0,sleep=off"]);
    } else {
        // The plain processor keeps programs from using long vector instructions, which are the slowest to emulate.
        command.args(["-accel", "tcg,thread=multi", "-cpu", "qemu64"]);
    }
    // Not `microvm`: it is faster, but one boot in ten fails for lack of a timer.
    command.args(["-M", "pc", "-display", "none", "-nodefaults"]);
    command.args(["-no-user-config", "-no-reboot"]);
    command.args(["-smp", &vm.cpus.to_string()]);
    command.args(["-m", &vm.memory_mib.to_string()]);
    command.arg("-kernel").arg(kernel);
    command.args(["-initrd", &file("initrd"), "-append", KERNEL]);
    let console = format!("file,id=console,path={}", file("console"));
    command.args(["-chardev", &console, "-serial", "chardev:console"]);
    command.args(["-device", "virtio-serial-pci"]);
    for (port, name) in [(1, "stdout"), (2, "stderr"), (3, "status")] {
        let kind = if name == "status" { "file" } else { "socket" };
        let backend = format!("{kind},id={name},path={}", file(name));
        let device = format!("virtserialport,chardev={name},nr={port}");
        command.args(["-chardev", &backend, "-device", &device]);
    }
    command
}

/// Forwards one stream until it ends.
fn forward(listener: &UnixListener, to: &mut impl Write) -> io::Result<()> {
    let (mut from, _) = listener.accept()?;
    let mut buffer = [0; 16_384];
    loop {
        match from.read(&mut buffer) {
            Ok(0) => return to.flush(),
            Ok(length) => {
                to.write_all(&buffer[..length])?;
                to.flush()?;
            }
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
}

/// Waits until the emulator exits and returns true, or kills it after the time limit and returns false.
fn wait(child: &mut Child, limit: Duration) -> Result<bool> {
    let start = now();
    loop {
        if child.try_wait()?.is_some() {
            return Ok(true);
        }
        if start.elapsed() >= limit {
            child.kill()?;
            child.wait()?;
            return Ok(false);
        }
        thread::sleep(POLL_INTERVAL);
    }
}

/// Returns the last lines of the emulator's and the kernel's output.
fn last_lines(dir: &Path) -> String {
    let read = |name| fs::read(dir.join(name)).unwrap_or_default();
    let text = [read("qemu"), read("console")].concat();
    let text = String::from_utf8_lossy(&text);
    let lines: Vec<_> = text.lines().collect();
    lines[lines.len().saturating_sub(ERROR_LINES)..].join("\n")
}
