//! `testkit vm`: runs a program in a virtual machine.

use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lab::vm::{Outcome, Vm};

/// Exit status after the time limit, as with timeout(1).
const TIME_LIMIT: u8 = 124;

/// Exit status if the machine failed.
const FAILED: u8 = 125;

#[derive(Debug, clap::Args)]
#[command(trailing_var_arg = true)]
pub(crate) struct Args {
    /// Kernel modules to load first; others are loaded on demand.
    #[arg(short, long, value_delimiter = ',', value_name = "MODULE")]
    modules: Vec<String>,
    /// File (with its libraries) or directory to copy, and its path in the machine if different.
    #[arg(short, long, value_name = "SRC[:DST]")]
    file: Vec<String>,
    /// Environment variable of the program.
    #[arg(short, long, value_name = "NAME=VALUE")]
    env: Vec<String>,
    /// Copies ip, bridge, tc, ss, nft, ipvsadm, conntrack and others, as far as they are installed.
    #[arg(short = 'T', long)]
    tools: bool,
    /// Number of processors.
    #[arg(short, long, default_value_t = 2)]
    cpus: u32,
    /// Uses one processor, whose clock counts instructions. Times in the machine then do not depend on the load of this one.
    #[arg(long, conflicts_with = "cpus")]
    count_instructions: bool,
    /// Memory in MiB.
    #[arg(short, long, default_value_t = 768, value_name = "MIB")]
    ram: u32,
    /// Time limit in seconds.
    #[arg(short, long, default_value_t = 300, value_name = "SECONDS")]
    time: u64,
    /// Shows the kernel's messages.
    #[arg(short, long)]
    verbose: bool,
    /// Program and its arguments.
    #[arg(required = true, allow_hyphen_values = true, value_name = "PROGRAM")]
    command: Vec<String>,
}

pub(crate) fn run(args: Args) -> ExitCode {
    let ended = machine(args).and_then(|vm| vm.run(&mut io::stdout(), &mut io::stderr()));
    let (status, text) = match ended {
        Ok(Outcome::Status(status)) => return status.into(),
        Ok(Outcome::TimeLimit) => (TIME_LIMIT, "time limit reached".to_owned()),
        Err(error) => (FAILED, format!("{error:#}")),
    };
    // Nothing can be reported when stderr is closed.
    drop(writeln!(io::stderr(), "testkit: {text}"));
    status.into()
}

fn machine(args: Args) -> Result<Vm> {
    ensure!(args.cpus > 0, "a machine has at least one processor");
    let mut command = args.command.into_iter();
    let program = command.next().context("no program given")?;
    let file = |text: &String| -> Result<_> {
        let (from, to) = match text.split_once(':') {
            Some((from, to)) => (PathBuf::from(from), PathBuf::from(to)),
            None => (PathBuf::from(text), std::path::absolute(text)?),
        };
        ensure!(to.is_absolute(), "{} is not an absolute path", to.display());
        Ok((from, to))
    };
    let variable = |text: &String| {
        let (name, value) = text.split_once('=').context("-e takes NAME=VALUE")?;
        Ok((name.to_owned(), value.to_owned()))
    };
    Ok(Vm {
        args: command.collect(),
        env: args.env.iter().map(variable).collect::<Result<_>>()?,
        files: args.file.iter().map(file).collect::<Result<_>>()?,
        modules: args.modules,
        has_tools: args.tools,
        counts_instructions: args.count_instructions,
        cpus: if args.count_instructions {
            1
        } else {
            args.cpus
        },
        memory_mib: args.ram,
        limit: Duration::from_secs(args.time),
        is_verbose: args.verbose,
        ..Vm::new(Path::new(&program))
    })
}
