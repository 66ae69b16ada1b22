//! `networkdb`: the daemon and its subcommands.
//!
//! This crate only connects the others. Exit codes: 0 success, 1 failure, 2 wrong usage, 3 check not possible.
//!
//! A module imports only those after it in this table; `cargo xtask tidy` rejects a cycle.
//!
//! | module | |
//! |---|---|
//! | `commands`, `plugin` | clients of the API: the command line; this program as a plugin of Podman and CNI |
//! | `daemon` | starts, supervises and stops the parts of an agent |
//! | `routes` | the HTTP API and the metrics |
//! | `check`, `survey`, `rotation` | ask many hosts: trace a path, describe the cluster, replace the gossip key |
//! | `rpc` | requests between hosts, and the answers of this one |
//! | `findings` | what `networkdb status` reports |
//! | `datapath`, `firewall`, `encryption` | run the data path, the rules of the host and WireGuard |
//! | `discovery` | the sockets that list the containers of all hosts |
//! | `parts` | the handle of a running agent |
//! | `shim`, `engines`, `keys` | the second process; Docker, Podman and CNI; the gossip keys |
//! | `process`, `settings`, `address` | output, log, signals and systemd; flags and config file; the address of the host |
//! | `directory`, `names`, `private_file`, `compat` | names for ids; quoting; files with secrets; released metric names |

mod address;
mod check;
mod commands;
mod compat;
mod daemon;
mod datapath;
mod directory;
mod discovery;
mod encryption;
mod engines;
mod findings;
mod firewall;
mod keys;
mod membership;
mod names;
mod parts;
mod plugin;
mod private_file;
mod process;
mod rotation;
mod routes;
mod rpc;
mod settings;
mod shim;
mod survey;

use std::fs;
use std::io::Write;
use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context, Result};
use clap::CommandFactory as _;
use clap_complete::Shell;

use crate::commands::args::{Args, Command, NodeAction};
use crate::commands::{
    attach, cluster, demo, engine, host, leave, network, service, status, support,
};
use crate::process::{block_on, duplicate, print_error};

fn main() -> ExitCode {
    // A start through /proc/self/exe names the process "exe". An error only concerns the output of `ps`.
    if rustix::thread::name().is_ok_and(|name| name.as_c_str() == c"exe") {
        rustix::thread::set_name(c"networkdb").unwrap_or_default();
    }
    if let Some(code) = plugin::run() {
        return code;
    }
    match dispatch(Args::read()) {
        Ok(code) => code,
        Err(error) => {
            print_error(&format!("{error:#}"));
            ExitCode::FAILURE
        }
    }
}

/// Runs the selected command.
fn dispatch(args: Args) -> Result<ExitCode> {
    match args.command {
        None => demo::run(&args.demo)?,
        Some(Command::Demo(args)) => demo::run(&args)?,
        Some(Command::Hello(args)) => demo::hello(&args)?,
        Some(Command::Agent(flags)) => {
            process::heap::limit_arenas();
            flags
                .config
                .as_deref()
                .map_or(Ok(()), settings::request::resume)?;
            let identity = duplicate::Identity::read(&flags);
            match block_on(daemon::run(&flags)) {
                Ok(daemon::End::Stopped) => return Ok(ExitCode::SUCCESS),
                Ok(daemon::End::Moved) => {}
                Err(error) => identity.renew_after(error)?,
            }
            return Err(daemon::start_again());
        }
        Some(Command::Up(args)) => return block_on(host::up(&args)),
        Some(Command::Init(args)) => return block_on(host::init(args)),
        Some(Command::Join(args)) => return block_on(host::join(args)),
        Some(Command::Invite(args)) => return block_on(host::invite(&args)),
        Some(Command::Down) => return host::down(),
        Some(Command::Config(args)) => block_on(host::config(&args))?,
        Some(Command::Token { force }) => return block_on(host::token(force)),
        Some(Command::Add(args)) => return block_on(host::add(&args)),
        Some(Command::Leave(args)) => return block_on(leave::run(&args)),
        Some(Command::Key(args)) => return block_on(commands::key::run(&args.action)),
        Some(Command::Keygen) => keygen()?,
        Some(Command::Shim) => shim::run()?,
        Some(Command::SwarmPlugin) => return block_on(engines::docker::swarm::forwarder::run()),
        Some(Command::Manual(args)) => write_manual(&args.dir)?,
        Some(Command::Engine(args)) => return block_on(engine::run(&args.action)),
        Some(Command::Network(args)) => return block_on(network::run(&args.action)),
        Some(Command::Service(args)) => return block_on(service::run(&args.action)),
        Some(Command::Export(server)) => return block_on(commands::definitions::export(&server)),
        Some(Command::Apply(args)) => return block_on(commands::definitions::apply(&args)),
        Some(Command::Table(args)) => return block_on(commands::table::run(&args)),
        Some(Command::Attach(args)) => return block_on(attach::attach(&args)),
        Some(Command::Detach(args)) => return block_on(attach::detach(&args)),
        Some(Command::Expose(args)) => return block_on(commands::expose::expose(&args)),
        Some(Command::Unexpose(args)) => return block_on(commands::expose::unexpose(&args)),
        Some(Command::Run(args)) => return block_on(attach::run(&args)),
        Some(Command::Status(args)) => return block_on(status::run(&args)),
        Some(Command::Node(args)) => {
            return match args.action {
                NodeAction::Ls(args) => block_on(cluster::nodes(&args)),
                NodeAction::Rm(args) => block_on(leave::remove(&args)),
                NodeAction::Prune(args) => block_on(leave::prune(&args)),
            };
        }
        Some(Command::Ps(args)) => return block_on(cluster::containers(&args)),
        Some(Command::Check(args)) => return block_on(commands::check::run(&args)),
        Some(Command::Support(args)) => return block_on(support::run(&args)),
        Some(Command::Datapath(args)) => return block_on(commands::datapath::run(&args.action)),
    }
    Ok(ExitCode::SUCCESS)
}

/// Writes man pages and shell completions.
fn write_manual(dir: &Path) -> Result<()> {
    fs::create_dir_all(dir)?;
    let mut command = Args::command();
    clap_mangen::generate_to(command.clone(), dir)?;
    for shell in [Shell::Bash, Shell::Fish, Shell::Zsh] {
        clap_complete::generate_to(shell, &mut command, "networkdb", dir)?;
    }
    Ok(())
}

/// Prints a key file.
fn keygen() -> Result<()> {
    let key = keys::fresh_key()?.to_base64();
    let text = format!(
        "# Gossip key of a cluster, from `networkdb keygen`: copy it to every host and keep it secret.\n{key}\n"
    );
    let mut stdout = std::io::stdout();
    stdout
        .write_all(text.as_bytes())
        .and_then(|()| stdout.flush())
        .context("cannot write the key to stdout")
}
