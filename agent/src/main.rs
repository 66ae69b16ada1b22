//! `networkdb`: the daemon and its subcommands.
//!
//! This crate has the clients of the agent: `commands` is the command line, and `plugin` serves Podman and CNI. The
//! agent itself is in the crate `daemon`.
//!
//! Exit codes: 0 success, 1 failure, 2 wrong usage, 3 check not possible.

mod commands;
mod plugin;

use std::fs;
use std::io::Write;
use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context, Result, anyhow};
use clap::CommandFactory as _;
use clap_complete::Shell;
use daemon::process::{block_on, output_error, print_error};
use daemon::state::keys;
use daemon::{engines, shim, supervisor};

use crate::commands::args::{Args, Command, NodeAction};
use crate::commands::{
    attach, cluster, demo, drain, engine, host, leave, network, service, status, support,
};

fn main() -> ExitCode {
    // Rename the process, because a start through /proc/self/exe names it "exe". Ignore errors, since the name only
    // affects the output of `ps`.
    if rustix::thread::name().is_ok_and(|name| name.as_c_str() == c"exe") {
        rustix::thread::set_name(c"networkdb").unwrap_or_default();
    }
    if let Some(code) = plugin::run() {
        return code;
    }
    let args = Args::read();
    let is_agent = matches!(args.command, Some(Command::Agent(_)));
    // A script must not take a truncated export for a backup.
    let result = dispatch(args).and_then(|code| match output_error() {
        Some(error) if !is_agent => Err(anyhow!("cannot write the output: {error}")),
        _ => Ok(code),
    });
    match result {
        Ok(code) => code,
        Err(error) => {
            print_error(&format!("{error:#}"));
            ExitCode::FAILURE
        }
    }
}

/// Runs the selected command.
fn dispatch(args: Args) -> Result<ExitCode> {
    if let Some(command) = args.command.as_ref().filter(|it| it.needs_agent()) {
        commands::root::reach_agent(command)?;
    }
    match args.command {
        None => demo::run(&args.demo)?,
        Some(Command::Demo(args)) => demo::run(&args)?,
        Some(Command::Hello(args)) => demo::hello(&args)?,
        Some(Command::Agent(flags)) => supervisor::run(&flags, env!("NETWORKDB_VERSION"))?,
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
        Some(Command::Wireguard) => wireguard()?,
        Some(Command::SwarmPlugin) => engines::docker::swarm::forwarder::run()?,
        Some(Command::Manual(args)) => write_manual(&args.dir)?,
        Some(Command::Engine(args)) => return block_on(engine::run(&args.action)),
        Some(Command::Network(args)) => return block_on(network::run(&args.action)),
        Some(Command::Service(args)) => return block_on(service::run(&args.action)),
        Some(Command::Export(args)) => return block_on(commands::definitions::export(&args)),
        Some(Command::Apply(args)) => return block_on(commands::definitions::apply(&args)),
        Some(Command::Table(args)) => return block_on(commands::table::run(&args)),
        Some(Command::Aside(action)) => return block_on(commands::aside::run(&action)),
        Some(Command::Attach(args)) => return block_on(attach::attach(&args)),
        Some(Command::Detach(args)) => return block_on(attach::detach(&args)),
        Some(Command::Expose(args)) => return block_on(commands::expose::expose(&args)),
        Some(Command::Unexpose(args)) => return block_on(commands::expose::unexpose(&args)),
        Some(Command::Run(args)) => return block_on(attach::run(&args)),
        Some(Command::Status(args)) => return block_on(status::run(&args)),
        Some(Command::Node(args)) => {
            return match args.action {
                NodeAction::Ls(args) => block_on(cluster::nodes(&args)),
                NodeAction::Drain(args) => block_on(drain::drain(&args)),
                NodeAction::Resume(args) => block_on(drain::resume(&args)),
                NodeAction::Rm(args) => block_on(leave::remove(&args)),
                NodeAction::Prune(args) => block_on(leave::prune(&args)),
            };
        }
        Some(Command::Ps(args)) => return block_on(cluster::containers(&args)),
        Some(Command::Events(args)) => return block_on(commands::events::run(&args)),
        Some(Command::Ui(args)) => return block_on(commands::ui::run(&args)),
        Some(Command::Check(args)) => return block_on(commands::check::run(&args)),
        Some(Command::Support(args)) => return block_on(support::run(&args)),
        Some(Command::Datapath(args)) => return block_on(commands::datapath::run(&args.action)),
    }
    Ok(ExitCode::SUCCESS)
}

/// Runs the WireGuard process.
fn wireguard() -> std::io::Result<()> {
    daemon::process::log::start_for_resident();
    overlay_sync::kernel::wireguard::run_process()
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
