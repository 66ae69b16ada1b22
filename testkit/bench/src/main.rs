//! Measures the database over real sockets where possible, and prints each figure with its target and the figures of
//! comparable systems.
//!
//! Each row runs in a process of its own, so memory and CPU time are those of the row, and a crash or a hang affects no
//! other row. The process prints its figures as lines of JSON.
//!
//! | module | measures |
//! |---|---|
//! | `floor` | limits of this machine |
//! | `ops`, `memory`, `synced` | the engine and the handle of one node |
//! | `features` | each feature through each interface, next to etcd |
//! | `propagate`, `rate`, `bulk` | time until all nodes have a write |
//! | `growth` | cost of a write with direct pushes and with trees |
//! | `addresses` | networks and addresses of containers |
//! | `join`, `repair`, `idle` | cost of syncs and of idle nodes |
//! | `detect` | crashed nodes and partitions |
//! | `fdb`, `services`, `datapath` | the data path in the kernel |
//! | `traffic`, `fast_path`, `isolation`, `encrypted`, `cost` | TCP between containers |
//! | `failover` | new connections while a replica ends |
//! | `attach`, `docker`, `podman`, `names` | containers and their names |
//! | `starts` | the agent's work for one container of Docker |
//! | `crowd` | idle agents with many networks or containers |
//! | `many_hosts` | idle hosts in a small and in a large cluster |
//! | `scale` | large clusters, simulated |
//! | `peers` | chitchat in the same rows (feature `peers`) |
//!
//! `rows` lists the rows, `figure` prints them, `load` makes keys and values, `cluster` starts nodes on loopback, `host`
//! makes a network in the kernel. `against` and `regression` compare the rows with those of a release.
//!
//! Exit codes: 0 all rows ran, even if they missed their targets; 1 a row failed, or is worse than with `--against`; 2 wrong usage.
#![expect(clippy::print_stdout, reason = "a command-line program")]

use std::path::{Path, PathBuf};
use std::process::{ExitCode, Stdio};

use anyhow::{Context as _, Result, ensure};
use clap::builder::PossibleValuesParser;
use clap::error::ErrorKind;
use clap::{CommandFactory as _, Parser};
use lab::e2e::process::{binary, now, testkit_binary};
use lab::hosts::check_root;
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::Command;
use tokio::time::timeout;

use figure::{Figure, Report, Targets};
use rows::{FLOOR_ROWS, LONG_ROWS, Mode, ROOT_ROWS, ROWS, Row, Size};

mod addresses;
mod against;
mod attach;
mod bulk;
mod busy;
mod cluster;
mod cost;
mod crowd;
mod datapath;
mod definitions;
mod detect;
mod docker;
mod encrypted;
mod engine;
mod failover;
mod fast_path;
mod fdb;
mod features;
mod figure;
mod fleet;
mod floor;
mod growth;
mod host;
mod idle;
mod isolation;
mod join;
mod joins;
mod load;
mod many_hosts;
mod many_services;
mod memory;
mod names;
mod nat;
mod ops;
#[cfg(feature = "peers")]
mod peers;
mod podman;
mod propagate;
mod ps;
mod rate;
mod regression;
mod repair;
mod rivals;
mod rows;
mod scale;
mod services;
mod starts;
mod synced;
mod traffic;

#[cfg(feature = "peers")]
const PEER_ROWS: &[Row] = peers::ROWS;
#[cfg(not(feature = "peers"))]
const PEER_ROWS: &[Row] = &[];

/// Measures the database and compares it with its targets and with other systems.
#[derive(Debug, Parser)]
struct Args {
    /// Few repetitions and smaller sizes: about 20 minutes for all rows.
    #[arg(long)]
    quick: bool,
    /// Runs every row once at its smallest size and prints no figures; a check that all rows work, also without --release.
    #[arg(long, conflicts_with_all = ["quick", "nodes", "json"])]
    smoke: bool,
    /// Rows to run, such as `ops,bulk`.
    #[arg(long, value_delimiter = ',', value_parser = PossibleValuesParser::new(ROWS.iter().map(|row| row.name)))]
    only: Vec<String>,
    /// Nodes of the largest simulated cluster, such as 3000 or 10000; takes hours.
    #[arg(long)]
    nodes: Option<usize>,
    /// Also runs chitchat in the same rows, at gossip intervals of 10 ms and of 1 s, its default. Needs the feature `peers`.
    #[arg(long)]
    peers: bool,
    /// Writes all figures to a file.
    #[arg(long)]
    json: Option<PathBuf>,
    /// Runs each row in turns with a release, and fails if a figure is clearly worse. DIR has its bench, networkdb and testkit.
    #[arg(long, value_name = "DIR", conflicts_with_all = ["smoke", "peers", "json"])]
    against: Option<PathBuf>,
    /// Lists the rows.
    #[arg(long)]
    list: bool,
    /// Runs one row in this process and prints its figures as lines of JSON.
    #[arg(long, hide = true)]
    inside: Option<String>,
}

/// The program that runs a row.
#[derive(Clone, Copy, Debug)]
enum Program<'a> {
    Ours,
    /// This one, which measures chitchat.
    Peer,
    /// That of the release in a directory.
    Released(&'a Path),
}

impl Args {
    fn is_chosen(&self, row: &str) -> bool {
        self.only.is_empty() || self.only.iter().any(|name| name == row)
    }

    fn mode(&self) -> Mode {
        let size = match (self.smoke, self.quick) {
            (true, _) => Size::Smoke,
            (false, true) => Size::Quick,
            (false, false) => Size::Full,
        };
        Mode {
            size,
            nodes: self.nodes,
        }
    }

    /// Returns the selected rows in the order of [`ROWS`], each followed by that of chitchat if `--peers` is set.
    fn rows(&self) -> Vec<(Row, bool)> {
        let is_chosen = |row: &str| self.is_chosen(row);
        let needs_floor = !self.smoke && FLOOR_ROWS.into_iter().any(is_chosen);
        let ours = ROWS
            .iter()
            .filter(|row| is_chosen(row.name) || row.name == "floor" && needs_floor);
        ours.flat_map(|row| {
            let peers = PEER_ROWS.iter().filter(|_| self.peers);
            let peer = peers.filter(|peer| peer.name == row.name);
            std::iter::once((*row, false)).chain(peer.map(|peer| (*peer, true)))
        })
        .collect()
    }
}

fn main() -> ExitCode {
    let args = Args::parse();
    if args.peers && PEER_ROWS.is_empty() {
        let message = "--peers needs a build with --features peers";
        Args::command()
            .error(ErrorKind::InvalidValue, message)
            .exit();
    }
    if args.list {
        for row in ROWS {
            println!("{:<17}{}", row.name, row.about);
        }
        return ExitCode::SUCCESS;
    }
    let result = match &args.inside {
        Some(name) => run_inside(&args, name).map(|()| true),
        None => cluster::runtime().and_then(|runtime| match &args.against {
            Some(release) => runtime.block_on(against::run_all(&args, release)),
            None => runtime.block_on(run_all(&args)),
        }),
    };
    match result {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            println!("{error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run_inside(args: &Args, name: &str) -> Result<()> {
    let rows = if args.peers { PEER_ROWS } else { ROWS };
    let row = rows.iter().find(|row| row.name == name);
    let row = row.context("unknown row")?;
    (row.run)(args.mode(), Report::new(row.name))
}

/// Runs rows one after the other and prints their figures; returns true if none failed.
async fn run_all(args: &Args) -> Result<bool> {
    let (start, targets) = (now(), Targets::read()?);
    let (mut figures, mut verdicts, mut failed) = (Vec::new(), Vec::new(), Vec::new());
    if !args.smoke {
        println!("{}", figure::heading());
    }
    for (row, is_peer) in args.rows() {
        let name = format!("{}{}", row.name, if is_peer { " --peers" } else { "" });
        if args.smoke && ROOT_ROWS.contains(&row.name) && check_root().is_err() {
            println!("{name:<18}skipped, needs root");
            continue;
        }
        let started = now();
        let add = |figure: Figure| {
            if !args.smoke {
                println!("{}", figure.line(&targets, &figures));
                verdicts.extend(figure.verdict(&targets, &figures).map(|(is_met, _)| is_met));
                figures.push(figure);
            }
        };
        let program = if is_peer {
            Program::Peer
        } else {
            Program::Ours
        };
        match run_row(args, &row, program, add).await {
            Ok(()) if args.smoke => println!("{name:<18}ok, {:.1?}", started.elapsed()),
            Ok(()) => {}
            Err(error) => {
                println!("{name:<18}FAILED: {error:#}");
                failed.push(name);
            }
        }
    }
    if !args.smoke {
        let met = verdicts.iter().filter(|is_met| **is_met).count();
        let (missed, failed) = (verdicts.len() - met, failed.len());
        let time = start.elapsed();
        println!("\n{}", targets.legend());
        println!("\n{met} targets met, {missed} missed, {failed} rows failed, in {time:.0?}");
    }
    if let Some(path) = &args.json {
        let all = serde_json::json!({ "figures": figures, "failed": failed });
        std::fs::write(path, serde_json::to_string_pretty(&all)?)
            .with_context(|| format!("write {}", path.display()))?;
    }
    Ok(failed.is_empty())
}

/// Runs one row in a process of its own and passes on its figures as they come.
async fn run_row(
    args: &Args,
    row: &Row,
    program: Program<'_>,
    mut add: impl FnMut(Figure),
) -> Result<()> {
    if ROOT_ROWS.contains(&row.name) && check_root().is_ok() {
        // The first build of these programs takes longer than a row may.
        binary()?;
        testkit_binary()?;
    }
    let is_peer = matches!(program, Program::Peer);
    let mut command = match program {
        Program::Ours | Program::Peer => Command::new(std::env::current_exe()?),
        Program::Released(dir) => {
            let mut command = Command::new(dir.join("bench"));
            command.env("NETWORKDB_BIN", dir.join("networkdb"));
            command.env("TESTKIT_BIN", dir.join("testkit"));
            command
        }
    };
    command.args(["--inside", row.name]);
    for (flag, is_set) in [
        ("--smoke", args.smoke),
        ("--quick", args.quick),
        ("--peers", is_peer),
    ] {
        command.args(is_set.then_some(flag));
    }
    if let Some(nodes) = args.nodes {
        command.args(["--nodes", &nodes.to_string()]);
    }
    command.stdin(Stdio::null()).stdout(Stdio::piped());
    let mut child = command.process_group(0).spawn()?;
    let group = child.id().and_then(|id| Pid::from_raw(id.cast_signed()));
    let mut lines = BufReader::new(child.stdout.take().context("stdout is piped")?).lines();
    let follow = async {
        while let Some(line) = lines.next_line().await? {
            match serde_json::from_str(&line) {
                Ok(figure) => add(figure),
                Err(_) => println!("{line}"),
            }
        }
        child.wait().await
    };
    // At an interval of 1 s chitchat takes longer.
    let is_long = is_peer || LONG_ROWS.contains(&row.name);
    let limit = args.mode().time_limit() * if is_long { 6 } else { 1 };
    let ended = timeout(limit, follow).await;
    // Kills a row that exceeded its time, and the processes that a row left behind.
    if let Some(group) = group {
        kill_process_group(group, Signal::KILL).ok();
    }
    let status = ended.context("time limit exceeded")??;
    ensure!(status.success(), "{status}, see above");
    Ok(())
}
