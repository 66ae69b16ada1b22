//! The memory of agents under load.

use std::net::TcpStream;

use lab::e2e::http::Connection;
use lab::e2e::process::now;

use super::*;

#[test]
#[ignore = "takes long; a nightly step runs it"]
fn endless_stream_of_expiring_keys_fits_a_small_limit() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut agents = Vec::<Agent>::new();
    for number in 0..3 {
        let state = format!("--state-dir={}/{number}", dir.path().display());
        let seeds = agents.iter().map(|it| format!("--join={}", it.gossip));
        let flags = ["--memory-max=16M", "--network=n", &state].map(str::to_owned);
        agents.push(Agent::start(
            &format!("n{number}"),
            &Vec::from_iter(seeds.chain(flags)),
        )?);
    }
    until("all hosts", SOON, || Ok(agents[0].peers("n")?.len() == 3))?;
    let (mut connection, started) = (Connection::open(agents[1].diagnostic)?, now());
    for batch in 0..4_000 {
        let write = |key| json!({"op": "put", "key": format!("session-{batch}-{key}"), "value": "dg==", "ttl": 1});
        let writes = json!({"writes": Vec::from_iter((0..50).map(write))});
        let reply =
            connection.send("POST", "/v1/networks/n/tables/t/batch", &writes.to_string())?;
        ensure!(
            reply.body.contains(r#""accepted":50"#),
            "batch {batch}: {}",
            reply.body
        );
        let due = started + Duration::from_millis(100) * (batch + 1);
        std::thread::sleep(due.saturating_duration_since(now()));
    }
    Ok(())
}

#[test]
fn watches_that_are_not_read_are_closed_for_one_that_is() -> Result<()> {
    let agent = Agent::start("n1", &["--memory-max=16M"])?;
    let value = "x".repeat(60_000);
    let file = Value::from_iter((0..150).map(|key| (key.to_string(), value.as_str())));
    run_with(&agent, "import - n t", file.to_string().as_bytes())?.text()?;
    let mut stalled = Vec::new();
    for _ in 0..40 {
        let mut stream = TcpStream::connect(agent.diagnostic)?;
        stream.write_all(b"GET /v1/networks/n/watch HTTP/1.1\r\nHost: localhost\r\n\r\n")?;
        stalled.push(stream);
    }
    let snapshot = agent.get("/v1/networks/n/watch?follow=false")?;
    assert_eq!(snapshot.matches("event: snapshot").count(), 150);
    let is_closed = |stream: &mut TcpStream| {
        stream.set_read_timeout(Some(PAUSE)).is_ok()
            && std::io::copy(stream, &mut std::io::sink()).is_ok()
    };
    std::thread::sleep(2 * PAUSE);
    ensure!(stalled.iter_mut().any(is_closed));
    Ok(())
}
