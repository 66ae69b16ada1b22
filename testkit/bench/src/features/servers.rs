//! Starts and fills an agent and an etcd for each size of table, and compares their interfaces.
//!
//! Both confirm a write when their disk has it. Only the time of the servers counts, and that of the commands.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, Result};
use lab::e2e::agent::Agent;
use lab::e2e::http::{self, Connection};
use lab::e2e::process::{SOON, until};
use nix::time::{clock_getcpuclockid, clock_gettime};
use nix::unistd::Pid;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use super::etcd::{self, Gateway};
use super::http::{DockerCalls, V1};
use super::shell::Shell;
use super::{Contender, Shape, Subject, compare};
use crate::figure::Report;
use crate::rows::Mode;

/// A running server.
#[derive(Clone, Copy, Debug)]
pub(super) struct Server {
    pub(super) addr: SocketAddr,
    pub(super) pid: u32,
    pub(super) shape: Shape,
}

impl Server {
    pub(super) fn connect(self) -> Result<Connection> {
        Connection::open_within(self.addr, Duration::from_secs(300))
    }

    pub(super) fn cpu_time(self) -> Result<Duration> {
        let clock = clock_getcpuclockid(Pid::from_raw(self.pid.cast_signed()))?;
        Ok(clock_gettime(clock)?.into())
    }
}

pub(crate) fn run(mode: Mode, report: Report) -> Result<()> {
    // Each watch has a connection.
    let maximum = getrlimit(Resource::Nofile).maximum;
    let current = maximum;
    setrlimit(Resource::Nofile, Rlimit { current, maximum })?;
    let dir = tempfile::tempdir()?;
    let (mut processes, mut contenders) = (Vec::new(), Vec::new());
    for (number, shape) in Shape::all(mode).into_iter().enumerate() {
        let state = dir.path().join(format!("agent-{number}"));
        let agent = Agent::start("first", &["--state-dir", state.to_str().context("UTF-8")?])?;
        let peer = Agent::start("second", &["--join", &agent.gossip.to_string()])?;
        until("the agents to meet", SOON, || {
            Ok(agent.members()?.len() == 2)
        })?;
        for (agent, network) in [(&agent, "bench"), (&agent, "pair"), (&peer, "pair")] {
            http::get(agent.diagnostic, &format!("/joinnetwork?nid={network}"))?;
        }
        let ours = Server {
            addr: agent.diagnostic,
            pid: agent.process.id(),
            shape,
        };
        let (process, rival) = etcd::start(&dir.path().join(format!("etcd-{number}")), shape)?;
        processes.extend([agent.process, peer.process, process]);
        let subjects: [(Box<dyn Subject>, _, _); 5] = [
            (Box::new(V1::filled(ours)?), "/v1", None),
            (Box::new(Gateway::filled(rival)?), "/v1", Some("etcd")),
            (Box::new(DockerCalls::new(ours)?), "Docker's calls", None),
            (Box::new(Shell::table(ours)?), "table", None),
            (Box::new(Shell::etcdctl(rival)), "table", Some("etcdctl")),
        ];
        contenders.extend(subjects.map(|(subject, interface, rival)| Contender {
            subject,
            shape,
            interface,
            rival,
        }));
    }
    compare(mode, report, &mut contenders)
}
