//! Compares the findings that the commands and pages of a host show. They must never disagree.

use std::collections::BTreeSet;
use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use daemon::api::{CodedStatus, Finding};
use diagnostic::Call;

use super::Overlay;
use crate::e2e::process::{SOON, binary, ssd_binary, until};

/// The kinds of findings that one of them names.
type Kinds = BTreeSet<String>;

impl Overlay {
    /// Returns what `networkdb status` says on a host.
    pub fn status(&self, host: usize) -> Result<CodedStatus> {
        let mut command = self.on(host)?;
        let output = command.arg(binary()?).args(["status", "--json"]).output()?;
        let error = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.code() != Some(3), "no answer: {error}");
        let status: CodedStatus = serde_json::from_slice(&output.stdout)?;
        let code = i32::from(!status.findings.is_empty());
        ensure!(output.status.code() == Some(code), "{:?}", output.status);
        Ok(status)
    }

    /// Returns the last findings about a host. Costs less than [`Self::status`].
    pub fn findings(&self, host: usize) -> Result<Vec<Finding>> {
        let status: CodedStatus = self.call(host, &Call::get(&["status"]))?;
        Ok(status.into_findings())
    }

    /// Waits until all hosts are well.
    pub fn wait_well(&self, hosts: &[usize]) -> Result<()> {
        for host in hosts {
            let mut last = Vec::new();
            let waited = until("all to be well", 3 * SOON, || {
                last = self.findings(*host)?;
                Ok(last.is_empty())
            });
            waited.with_context(|| format!("host {host} is not well: {last:#?}"))?;
        }
        Ok(())
    }

    /// Returns the findings about a host on which `networkdb status`, `/v1/status` (which the page `/ui` shows), the metrics,
    /// the log, `networkdb datapath verify`, `ssd` and `networkdb support` agree. Fails if they do not, except for a moment,
    /// because a finding can appear between two questions.
    pub fn agreed_findings(&self, host: usize) -> Result<Vec<Finding>> {
        let mut agreed = Vec::new();
        let mut said = Vec::new();
        let waited = until("all to agree", 2 * SOON, || {
            agreed = self.status(host)?.into_findings();
            said = self.kinds(host)?;
            let expected: Kinds = agreed.iter().map(|it| it.kind.to_string()).collect();
            Ok(said.iter().all(|(_, kinds)| *kinds == expected))
        });
        waited.with_context(|| format!("status says {agreed:#?}, others {said:#?}"))?;
        Ok(agreed)
    }

    /// Returns the kinds of findings that each of the others names.
    fn kinds(&self, host: usize) -> Result<Vec<(&'static str, Kinds)>> {
        let shown = self.findings(host)?;
        let shown = shown.iter().map(|it| it.kind.to_string());
        let metrics = self.get(host, "/metrics")?;
        let counted = metrics.lines().filter_map(|line| {
            let rest = line.strip_prefix("networkdb_findings{kind=\"")?;
            let (kind, count) = rest.split_once("\"} ")?;
            (count != "0").then(|| kind.to_owned())
        });
        let networkdb = binary()?;
        let dir = tempfile::tempdir()?;
        let archive = dir.path().join("case.tar.gz");
        let archive = archive.to_string_lossy();
        let mut verify = self.on(host)?;
        verify.arg(&networkdb).args(["datapath", "verify"]);
        let mut support = self.on(host)?;
        support
            .arg(&networkdb)
            .args(["support", "--output", &archive]);
        let mut ssd = self.on(host)?;
        ssd.arg(ssd_binary()?);
        let mut all = vec![
            ("/v1/status", shown.collect()),
            ("/metrics", counted.collect()),
            ("the log", logged(&self.agent(host)?.log())),
        ];
        let commands = [
            ("datapath verify", "bad: ", verify),
            ("ssd", "bad: ", ssd),
            ("support", "FLAG ", support),
        ];
        // They run at the same time, because each takes a moment.
        let started = commands.map(|(name, mark, mut command)| {
            let command = command.stdout(Stdio::piped()).stderr(Stdio::piped());
            (name, mark, command.spawn())
        });
        for (name, mark, process) in started {
            let output = process?.wait_with_output()?;
            let text = String::from_utf8(output.stdout)?;
            let lines = text.lines().filter_map(|line| line.strip_prefix(mark));
            let kinds = lines.filter_map(|line| Some(line.split_once(": ")?.0.to_owned()));
            let kinds: Kinds = kinds.collect();
            let code = output.status.code();
            // `support` also reports members that do not answer.
            let is_right = code == Some(i32::from(!kinds.is_empty()))
                || name == "support" && code == Some(3) && kinds.is_empty();
            ensure!(is_right, "{name} exits with {code:?}: {text}");
            all.push((name, kinds));
        }
        Ok(all)
    }
}

/// Returns the kinds of findings that have appeared in a log and not ended.
fn logged(log: &[String]) -> Kinds {
    let kind = |line: &str| {
        let rest = line.split_once("kind=")?.1;
        Some(rest.split_whitespace().next()?.to_owned())
    };
    let count = |mark: &str, of: &str| {
        let lines = log.iter().filter(|line| line.contains(mark));
        lines
            .filter(|line| kind(line).as_deref() == Some(of))
            .count()
    };
    let kinds: Kinds = log.iter().filter_map(|line| kind(line)).collect();
    let is_open = |of: &String| count(" not well: ", of) > count(" ended: ", of);
    kinds.into_iter().filter(is_open).collect()
}
