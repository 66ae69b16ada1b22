//! `networkdb status` names each fault on every host that it concerns, with its cause.
//!
//! Each test has a lab of three hosts and applies its faults one after the other. In between, all hosts have to be well.

mod hosts;
mod links;
mod records;

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use daemon::api::Kind;
use lab::e2e::process::{SOON, Signal, note, now, until};
use lab::hosts::is_skipped;
use lab::overlay::{Container, Overlay};

/// Two networks. The layout of the second one is refused, because its MTU is too large.
const CONFIG: &str = r#"{"overlay-networks": {
    "ov1": {"segments": [{"vni": 4097, "subnets": ["10.0.1.0/24"]}]},
    "secret": {"mtu": 9000, "segments": [{"vni": 4098, "subnets": ["10.0.2.0/24"]}]}}}"#;

/// Time within which a fault should be named. Busy machines may take longer.
const GOAL: Duration = Duration::from_secs(15);

/// Expected findings of some hosts: the kind, and a part of the text.
type Expected = (&'static [usize], Kind, &'static str);

/// A fault, the expected findings, and its end.
struct Fault {
    name: &'static str,
    make: fn(&mut Lab) -> Result<()>,
    expected: &'static [Expected],
    mend: fn(&mut Lab) -> Result<()>,
}

/// Three hosts with a container each.
struct Lab {
    bed: Overlay,
    _containers: Vec<Container>,
}

impl Lab {
    /// Creates the hosts; returns `None` if the test is skipped.
    fn up(name: &str, subnet: u8) -> Result<Option<Self>> {
        if is_skipped()? {
            return Ok(None);
        }
        let name = format!("f{name}{}", std::process::id() % 10_000);
        let bed = Overlay::up(&name, 3, subnet, CONFIG, &["--network", "ov1"])?;
        let subnets = ["10.0.1.0/24"];
        let container = |host: u8| bed.container(host.into(), "ov1", 10 + host, &subnets);
        let containers = (1..=3).map(container).collect::<Result<_>>()?;
        Ok(Some(Self {
            bed,
            _containers: containers,
        }))
    }

    /// Applies faults one after the other, and checks what the hosts say.
    fn check(&mut self, faults: &[Fault]) -> Result<()> {
        for fault in faults {
            let name = fault.name;
            self.bed
                .wait_well(&[1, 2, 3])
                .with_context(|| format!("before {name}"))?;
            (fault.make)(self).with_context(|| format!("make {name}"))?;
            let start = now();
            for (hosts, kind, text) in fault.expected {
                for host in *hosts {
                    self.wait_named(*host, (*kind, *text))
                        .with_context(|| name.to_owned())?;
                }
            }
            let took = start.elapsed();
            let late = if took > GOAL { ", too late" } else { "" };
            note(&format!("{name}: named after {took:.1?}{late}"));
            let first = fault.expected[0].0[0];
            let agreed = self
                .bed
                .agreed_findings(first)
                .with_context(|| name.to_owned())?;
            ensure!(!agreed.is_empty(), "{name} is no longer named");
            (fault.mend)(self).with_context(|| format!("mend {name}"))?;
        }
        Ok(())
    }

    /// Waits until the status of a host has a finding.
    fn wait_named(&self, host: usize, (kind, text): (Kind, &str)) -> Result<()> {
        let mut last = Vec::new();
        let waited = until("the fault to be named", 2 * SOON, || {
            last = self.bed.findings(host)?;
            let mut findings = last.iter();
            Ok(findings.any(|it| it.kind == kind && it.text.contains(text)))
        });
        waited
            .with_context(|| format!("host {host} does not say {kind}: {text:?}, but {last:#?}"))?;
        Ok(())
    }

    /// Runs a shell script on a host, in the mount namespace of its agent.
    fn run(&self, host: usize, script: &str) -> Result<()> {
        let output = self.bed.on(host)?.args(["sh", "-ec", script]).output()?;
        let error = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "{script}: {error}");
        Ok(())
    }

    /// Kills the agent of a host, and starts it with further arguments.
    fn restart(&mut self, host: usize, more: &[&str]) -> Result<()> {
        self.bed.end(host, Signal::KILL)?;
        self.bed.start_with(host, more)
    }

    /// Sends a request of Docker's API to the agent of a host.
    fn request(&self, host: usize, target: &str) -> Result<()> {
        let answer = self.bed.get(host, target)?;
        ensure!(answer == "OK", "{target}: {answer}");
        Ok(())
    }

    /// Deletes an entry through the agent of a host.
    fn delete(&self, host: usize, (network, table): (&str, &str), key: &str) -> Result<()> {
        let target = format!("/deleteentry?nid={network}&tname={table}&key={key}");
        self.request(host, &target)
    }
}
