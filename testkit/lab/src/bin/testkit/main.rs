//! `testkit`: command line for the test environments of this crate.

mod containers;
mod hosts;
mod replica;
mod soak;
mod vm;

use std::io::Write as _;
use std::process::ExitCode;

use clap::{Parser, Subcommand};

/// Test environments for networkdb.
#[derive(Debug, Parser)]
struct Args {
    #[command(subcommand)]
    bed: Bed,
}

#[derive(Debug, Subcommand)]
enum Bed {
    /// Runs many hosts on this machine, as network namespaces joined by a bridge, with faults between them.
    #[command(subcommand)]
    Hosts(hosts::Command),
    /// Writes to hosts on this machine during random faults, and checks the acknowledged writes.
    ///
    /// Prints one line per fault. Exits with 1 if the hosts do not converge or have lost an acknowledged write.
    Soak(soak::Args),
    /// Builds the images, and runs three servers of the test service and their client as containers.
    ///
    /// Needs a docker daemon, but no registry. All names contain the process id; everything is removed at the end.
    Containers(containers::Args),
    /// Runs a program as root in a virtual machine whose kernel has features that this machine may lack, such as
    /// IPVS.
    ///
    /// Exits with the status of the program, with 124 after the time limit and with 125 if the machine failed. The
    /// kernel is Debian's; apt-get downloads it into ~/.cache/networkdb-vm or $TESTKIT_VM_CACHE. The machine is
    /// emulated, which is slow, and has no network except the one that the program creates.
    Vm(vm::Args),
    /// Runs a service that embeds a node, for the test of rolling deployments.
    Replica(replica::Args),
}

fn main() -> ExitCode {
    let Args { bed } = Args::parse();
    let outcome = match bed {
        Bed::Hosts(command) => hosts::run(command),
        Bed::Soak(args) => soak::run(args),
        Bed::Containers(args) => containers::run(args),
        Bed::Replica(args) => replica::run(args),
        Bed::Vm(args) => return vm::run(args),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // Nothing can be reported when stderr is closed.
            drop(writeln!(std::io::stderr(), "testkit: {error:#}"));
            ExitCode::FAILURE
        }
    }
}

/// Prints a line on stdout.
fn say(line: &str) -> anyhow::Result<()> {
    writeln!(std::io::stdout(), "{line}").map_err(Into::into)
}
