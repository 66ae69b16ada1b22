//! Many HTTP clients that watch one agent.

use std::net::TcpStream;

use lab::e2e::http::Connection;

use super::*;

/// A watch of one key, which lines are read from.
struct Watch(BufReader<TcpStream>);

impl Watch {
    /// Returns `None` if the agent has too many watches.
    fn open(agent: &Agent, key: usize) -> Result<Option<Self>> {
        let mut stream = TcpStream::connect(agent.diagnostic)?;
        stream.set_read_timeout(Some(SOON))?;
        let target = format!("/v1/networks/n/tables/t/watch?key={key}");
        stream.write_all(format!("GET {target} HTTP/1.0\r\nHost: localhost\r\n\r\n").as_bytes())?;
        let mut watch = Self(BufReader::new(stream));
        if watch.line("HTTP/")?.contains(" 503 ") {
            return Ok(None);
        }
        watch.line("data: {}")?;
        Ok(Some(watch))
    }

    /// Returns the next line that begins with a text.
    fn line(&mut self, start: &str) -> Result<String> {
        let mut lines = (&mut self.0).lines();
        let line = lines.find(|it| it.as_ref().map_or(true, |it| it.starts_with(start)));
        Ok(line.context("the watch has ended")??)
    }
}

/// Checks that an agent with a limit on open files serves `count` watches and other requests, and refuses one more.
fn check(ulimit: &str, count: usize) -> Result<()> {
    ensure!(
        diagnostic::raise_open_files(8_192) >= 8_192,
        "too few open files for this test"
    );
    let line = format!("ulimit {ulimit}; exec \"$@\"");
    let agent = Agent::start_in_shell("n1", &line, &["--network", "n"])?;
    agent.wait_attached("n")?;
    let open = |key| Watch::open(&agent, key)?.with_context(|| format!("{key} is refused"));
    let mut watches = (0..count).map(open).collect::<Result<Vec<_>>>()?;
    ensure!(Watch::open(&agent, count)?.is_none());
    // More connections than the server keeps displace each other, and no watch.
    let idle = (0..600).map(|_| TcpStream::connect(agent.diagnostic));
    let _idle = idle.collect::<Result<Vec<_>, _>>()?;
    let writes = (0..count).map(|it| json!({"op": "put", "key": it.to_string(), "value": ""}));
    let batch = json!({"writes": Vec::from_iter(writes)}).to_string();
    Connection::open(agent.diagnostic)?.send("POST", "/v1/networks/n/tables/t/batch", &batch)?;
    for (key, watch) in watches.iter_mut().enumerate() {
        let data = watch.line("data: ")?;
        ensure!(data.contains(&format!(r#""key":"{key}""#)), "{key}: {data}");
    }
    watches.pop();
    until(
        "a free slot",
        SOON,
        || Ok(Watch::open(&agent, 0)?.is_some()),
    )
    .map(drop)
}

#[test]
fn two_thousand_clients_watch_under_the_usual_soft_limit() -> Result<()> {
    check("-S -n 1024", 2_048)
}

#[test]
fn watches_leave_open_files_for_other_requests_under_a_hard_limit() -> Result<()> {
    check("-n 1024", 256)
}
