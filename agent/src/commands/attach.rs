//! `networkdb attach`, `detach` and `run`: containers and programs on the networks of the cluster.

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, ExitStatus};

use anyhow::{Context as _, Result, anyhow, ensure};
use daemon::api::endpoints::{
    AttachedEndpoint, EndpointAccess, NewAttachedEndpoint, detach as detach_call,
};
use daemon::api::services::{ServiceDetails, join};
use daemon::process::{log, print_error, print_line};
use diagnostic::{Client, ClientError};
use ipnet::IpNet;
use libnetwork::controller::PortRange;
use libnetwork::sandbox::SandboxOptions;
use libnetwork::{Name, Sandbox};
use rustix::process::{Pid, Signal, kill_process};
use tokio::signal::unix::{SignalKind, signal};

use super::report::{exit_with_usage, print_json};
use crate::commands::args::{AttachArgs, DetachArgs, EndpointArgs, OutputFormat, RunArgs};
use crate::commands::user::Account;

/// Exit code of `run` if the sandbox cannot be created. The exit codes of `run` match those of `docker run`.
const EXIT_SANDBOX: u8 = 125;
/// Exit code of `run` if the command cannot be executed.
const EXIT_NOT_EXECUTABLE: u8 = 126;
/// Exit code of `run` if the command does not exist.
const EXIT_NO_COMMAND: u8 = 127;

/// Offset for the exit code of a command that a signal has killed. As in a shell, the code is this offset plus the
/// signal number.
const EXIT_SIGNAL: i32 = 128;

/// Longest host name of Linux.
const HOSTNAME_MAX: usize = 64;

/// Attaches a container to a network.
pub(crate) async fn attach(args: &AttachArgs) -> Result<ExitCode> {
    let client = args.common.server.client()?;
    let netns = std::path::absolute(&args.netns).context("--netns")?;
    let Some(name) = args.name.clone().or_else(|| name_of(&args.netns)) else {
        exit_with_usage("the file name of --netns is not a valid endpoint name; add --name")
    };
    match connect(&client, (&args.network, &name), netns, &args.endpoint).await {
        Ok(endpoint) => print_endpoint(&endpoint, args.common.output),
        Err(error) => Ok(report(&client, error)),
    }
}

/// Creates an endpoint, and adds it to its service.
async fn connect(
    client: &Client,
    (network, name): (&str, &Name),
    netns: PathBuf,
    args: &EndpointArgs,
) -> Result<AttachedEndpoint, ClientError> {
    if let Some(service) = &args.service {
        // Check that the service exists first, so that nothing is attached if it is missing.
        daemon::call(client, &ServiceDetails::get(network, service.as_str())).await?;
    }
    let mut access = EndpointAccess::default();
    access.identity.clone_from(&args.identity);
    access.allow = Some(args.allow.join(",")).filter(|it| !it.is_empty());
    let new = NewAttachedEndpoint {
        netns,
        ip: args.ip,
        aliases: args.aliases.clone(),
        ports: args.publish.iter().flat_map(PortRange::ports).collect(),
        access: Some(access).filter(|it| it.identity.is_some() || it.allow.is_some()),
    };
    let endpoint = daemon::call(client, &new.attach(network, name)).await?;
    if let Some(service) = args.service.clone() {
        daemon::call(client, &join(network, name, service)).await?;
    }
    Ok(print_ports(endpoint, &args.publish))
}

/// Detaches a container from a network.
pub(crate) async fn detach(args: &DetachArgs) -> Result<ExitCode> {
    let client = args.server.client()?;
    for name in &args.names {
        if let Err(error) = daemon::call(&client, &detach_call(&args.network, name)).await {
            return Ok(report(&client, error));
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Runs a command in a sandbox that is attached to a network.
pub(crate) async fn run(args: &RunArgs) -> Result<ExitCode> {
    let client = args.server.client()?;
    log::start_for_command();
    let (command, sandbox) = match prepare(args) {
        Ok(prepared) => prepared,
        Err(error) => {
            print_error(&format!("{error:#}"));
            return Ok(EXIT_SANDBOX.into());
        }
    };
    let place = (args.network.as_str(), &args.name);
    let endpoint = match connect(&client, place, sandbox.key(), &args.endpoint).await {
        Ok(endpoint) => endpoint,
        Err(error) => {
            report(&client, error);
            return Ok(EXIT_SANDBOX.into());
        }
    };
    let code = execute(&sandbox, command, &endpoint).await;
    match daemon::call(&client, &detach_call(&args.network, &args.name)).await {
        // A refusal is harmless: the agent removes the endpoint anyway when the last process of the sandbox exits.
        Ok(()) | Err(ClientError::Refused(_)) => {}
        Err(error) => drop(report(&client, error)),
    }
    code
}

/// Returns the command of `run`, and a new sandbox for it.
fn prepare(args: &RunArgs) -> Result<(Command, Sandbox)> {
    let has_own_network = args.network != "host";
    let command = command(args, has_own_network)?;
    let options = SandboxOptions {
        hostname: args.name.to_string(),
        ..SandboxOptions::default()
    };
    let created = match has_own_network {
        true => Sandbox::new(options),
        false => Sandbox::of_host(options),
    };
    let sandbox =
        created.map_err(|it| anyhow!("cannot create a network namespace: {it}; are you root?"))?;
    Ok((command, sandbox))
}

/// Checks the flags of `run`, and returns its command.
fn command(args: &RunArgs, has_own_network: bool) -> Result<Command> {
    let length = args.name.to_string().len();
    ensure!(
        length <= HOSTNAME_MAX,
        "--name has {length} characters, but it is also the host name, which has at most {HOSTNAME_MAX}"
    );
    let (program, rest) = args.command.split_first().context("no command")?;
    let mut command = Command::new(program);
    command.args(rest);
    if let Some(user) = &args.user {
        let account = Account::find(user).context("--user")?;
        account.apply(&mut command, has_own_network);
    }
    Ok(command)
}

/// Runs a command in a sandbox until it exits, and returns its exit code.
async fn execute(
    sandbox: &Sandbox,
    mut command: Command,
    endpoint: &AttachedEndpoint,
) -> Result<ExitCode> {
    let addresses: Vec<IpAddr> = endpoint.addresses.iter().map(IpNet::addr).collect();
    // Ignore SIGINT here. A terminal sends the signal to the command as well, and the command decides how to react.
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let started = sandbox.start(&mut command, &addresses, endpoint.name_server);
    let mut child = match started {
        Ok(child) => child,
        Err(error) => {
            print_error(&format!("{}: {error}", command.get_program().display()));
            let code = match error.kind() == ErrorKind::NotFound {
                true => EXIT_NO_COMMAND,
                false => EXIT_NOT_EXECUTABLE,
            };
            return Ok(code.into());
        }
    };
    let pid = Pid::from_child(&child);
    let mut ended = tokio::task::spawn_blocking(move || child.wait());
    loop {
        tokio::select! {
            status = &mut ended => return Ok(exit_code(status??)),
            _ = interrupt.recv() => {}
            // Ignore errors, because the command may just have exited.
            _ = terminate.recv() => drop(kill_process(pid, Signal::TERM)),
        }
    }
}

fn exit_code(status: ExitStatus) -> ExitCode {
    let signal = status.signal().map(|signal| EXIT_SIGNAL + signal);
    let code = status
        .code()
        .or(signal)
        .and_then(|code| u8::try_from(code).ok());
    code.map_or(ExitCode::FAILURE, ExitCode::from)
}

/// Returns the name of a namespace, such as `web` for `/run/netns/web`. A path in `/proc` gives no name.
fn name_of(netns: &Path) -> Option<Name> {
    let name = netns.file_name().filter(|_| !netns.starts_with("/proc"));
    Name::try_from(name?.to_str()?.to_owned()).ok()
}

/// Prints the published ports if the agent has chosen any. Prints to stderr, because stdout is reserved for the output
/// of the command (`run`) or for the addresses (`attach`).
#[expect(
    clippy::print_stderr,
    reason = "a message for the user that is no error"
)]
fn print_ports(endpoint: AttachedEndpoint, asked: &[PortRange]) -> AttachedEndpoint {
    if asked.iter().any(PortRange::leaves_choice) {
        for port in &endpoint.ports {
            let host = port.host_ip.unwrap_or(Ipv4Addr::UNSPECIFIED.into());
            let host = SocketAddr::new(host, port.host_port);
            eprintln!("{}/{} -> {host}", port.port, port.protocol.name());
        }
    }
    endpoint
}

fn print_endpoint(endpoint: &AttachedEndpoint, output: OutputFormat) -> Result<ExitCode> {
    match output {
        OutputFormat::Text => {
            let addresses = endpoint.addresses.iter().map(|net| net.addr().to_string());
            print_line(&addresses.collect::<Vec<_>>().join(" "));
        }
        OutputFormat::Json => print_json(endpoint)?,
    }
    Ok(ExitCode::SUCCESS)
}

/// Prints why a request failed, and returns the exit code.
fn report(client: &Client, error: ClientError) -> ExitCode {
    super::report::exit_code(client, Err(error.into()))
}
