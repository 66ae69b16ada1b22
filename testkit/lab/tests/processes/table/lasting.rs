//! Entries that only a delete ends, and confirmations that are true.

use std::sync::Barrier;

use lab::e2e::http::Connection;

use super::*;

/// Kills of each kind in `killed_agent_has_every_confirmed_write`, unless `TESTKIT_STEPS` sets the number.
const KILLS: usize = 2;

/// Sends a request for a path below `/v1/networks/n`. Returns the status and the body.
fn request(agent: &Agent, method: &str, path: &str, body: &Value) -> Result<(u16, Value)> {
    let body = Some(body).filter(|it| !it.is_null());
    let body = body.map(Value::to_string).unwrap_or_default();
    let target = format!("/v1/networks/n{path}");
    let reply = Connection::open(agent.diagnostic)?.send(method, &target, &body)?;
    let body = serde_json::from_str(&reply.body).unwrap_or_default();
    Ok((reply.status, body))
}

fn read(agent: &Agent, path: &str) -> Result<Value> {
    Ok(request(agent, "GET", path, &Value::Null)?.1)
}

/// Writes a lasting entry into table `t`, and does not wait for other hosts.
fn put_at_once(agent: &Agent, key: &str, base64: &str) -> Result<()> {
    let path = format!("/tables/t/entries/{key}?lasting");
    let (status, body) = request(agent, "PUT", &path, &json!({"value": base64}))?;
    ensure!(status == 201, "{body}");
    Ok(())
}

fn is_attached(agent: &Agent) -> Result<bool> {
    Ok(request(agent, "GET", "", &Value::Null)?.0 == 200)
}

fn kill(mut agent: Agent) -> Result<()> {
    agent.process.signal(Signal::KILL)?;
    agent.process.exit_code().map(drop)
}

#[test]
fn killed_agent_has_every_confirmed_write() -> Result<()> {
    let rounds = std::env::var("TESTKIT_STEPS").map_or(Ok(KILLS), |it| it.parse())?;
    let dir = tempfile::tempdir()?;
    let start = || Agent::start("n1", &["--state-dir", &dir.path().to_string_lossy()]);
    let mut agent = start()?;
    let mut expected = std::collections::BTreeSet::new();
    for (round, kind) in (0..rounds).flat_map(|round| (0..4).map(move |kind| (round, kind))) {
        let key = format!("{round}-{kind}");
        match kind {
            0 => drop(run(&agent, &format!("put n t {key} v"))?.text()?),
            1 => {
                let path = format!("/tables/t/entries/{key}");
                ensure!(request(&agent, "PUT", &path, &json!({"value": "dg=="}))?.0 == 201);
            }
            2 => {
                let writes = json!({"writes": [{"op": "put", "key": key, "value": "dg=="}]});
                ensure!(request(&agent, "POST", "/tables/t/batch", &writes)?.1["accepted"] == 1);
            }
            _ => {
                let key = format!("{round}-{}", round % 3);
                let path = format!("/tables/t/entries/{key}");
                ensure!(request(&agent, "DELETE", &path, &Value::Null)?.0 == 204);
                expected.remove(&key);
            }
        }
        kill(agent)?;
        expected.extend((kind < 3).then_some(key));
        agent = start()?;
        let page = read(&agent, "/tables/t/entries?limit=1000")?;
        let entries = page["entries"].as_array().context("a page")?;
        let keys = entries.iter().filter_map(|it| it["key"].as_str());
        ensure!(keys.eq(&expected), "round {round}, kind {kind}: {page}");
    }
    Ok(())
}

#[test]
fn entry_outlives_its_writer_and_the_last_copy_is_not_dropped() -> Result<()> {
    let one = Agent::start("n1", &["--preset=fast"])?;
    let written = run(&one, "put n t owned 2 --owned")?;
    ensure!(written.stderr.contains("only in memory"), "{written:?}");
    put_at_once(&one, "lasting", "MQ==")?;
    run(&one, "detach n")?.fails(1, "1 lasting entry")?;
    ensure!(request(&one, "DELETE", "", &Value::Null)?.0 == 409);
    let send = |method, target| Connection::open(one.diagnostic)?.send(method, target, "");
    ensure!(send("POST", "/v1/leave")?.status == 409);
    for target in ["/leave", "/leavenetwork?nid=n"] {
        let said = send("GET", target)?.body;
        ensure!(said.contains("1 lasting entry"), "{said}");
    }
    let two = Agent::start("n2", &["--preset=fast", &format!("--join={}", one.gossip)])?;
    wait_for(&two, "get n t", "lasting\t1\nowned\t2\n")?;
    let said = run(&one, "detach n")?.stderr;
    let expected = "deleted on all hosts: 1; lasting entries that stay on other hosts: 1";
    ensure!(said.contains(expected), "{said}");
    wait_for(&two, "get n t", "lasting\t1\n")?;

    // A copy that is down does not count.
    wait_for(&one, "get n t", "lasting\t1\n")?;
    one.process.signal(Signal::STOP)?;
    until("the failure", SOON, || Ok(two.members()? == ["n2"]))?;
    run(&two, "get n t other")?.fails(3, "reaches no other host")?;
    put_at_once(&two, "other", "Mw==")?;
    run(&two, "detach n")?.fails(1, "--force")?;
    let leave = ["leave", "--agent", &two.diagnostic.to_string()];
    let refused = Command::new(binary()?).args(leave).output()?;
    let said = String::from_utf8(refused.stderr)?;
    ensure!(said.contains("2 lasting entries in network n"), "{said}");
    let said = run(&two, "detach n --force")?.stderr;
    ensure!(said.contains("lasting entries discarded"), "{said}");
    Ok(())
}

#[test]
fn entry_is_on_two_other_disks_when_put_returns() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let start = |number: usize, flags: &[&str]| {
        let state = format!("--state-dir={}/{number}", dir.path().display());
        Agent::start(&format!("n{number}"), &[&[&*state][..], flags].concat())
    };
    let writer = start(1, &[])?;
    let seed = format!("--join={}", writer.gossip);
    let ephemeral = start(2, &[&seed, "--ephemeral"])?;
    let [three, four, five] = [3, 4, 5].map(|number| start(number, &[&seed]));
    let (three, four, five) = (three?, four?, five?);
    until("the records of all hosts", SOON, || {
        let hosts = writer.get("/v1/hosts")?;
        Ok(hosts.matches(env!("CARGO_PKG_VERSION")).count() >= 5 && !hosts.contains("unknown"))
    })?;
    run(&writer, "put n t k old")?.text()?;
    let written = run(&writer, "put n t k new -o json")?.json()?;
    let copies: Vec<String> = serde_json::from_value(written["copies"].clone())?;
    for agent in [&ephemeral, &three, &four, &five] {
        assert_eq!(is_attached(agent)?, copies.contains(&agent.id));
    }
    ensure!(copies.len() == 2 && !is_attached(&ephemeral)?);
    for agent in [writer, ephemeral, three, four, five] {
        kill(agent)?;
    }
    let copy = start(copies[1][1..].parse()?, &[])?;
    assert_eq!(read(&copy, "/tables/t/entries/k")?["value"], "bmV3");
    Ok(())
}

#[test]
fn hosts_keep_their_copies_for_the_delete_of_the_last_entry() -> Result<()> {
    let agents = Agent::start_chain(3, &["--preset", "fast"])?;
    let [one, two, three] = &agents[..] else {
        unreachable!("three were started");
    };
    until("all hosts", SOON, || Ok(one.peers("_cluster")?.len() == 3))?;
    run(one, "put n t k v")?.text()?;
    assert_eq!(run(two, "get n t k")?.text()?, "v");
    run(one, "detach n")?.text()?;
    until("the third copy", SOON, || is_attached(one))?;
    run(three, "put n t own v --owned")?.text()?;
    run(three, "rm n t k")?.text()?;
    stays("the host to stay", 4 * PAUSE, || is_attached(two))?;
    assert_eq!(run(three, "get n t")?.text()?, "own\tv\n");

    for agent in [one, two] {
        agent.process.signal(Signal::STOP)?;
    }
    until("the failures", SOON, || Ok(three.members()? == ["n3"]))?;
    let alone = run(three, "put n t k v")?;
    ensure!(alone.stderr.contains("no other host has conf"), "{alone:?}");
    alone.text().map(drop)
}

#[test]
fn name_leads_to_the_same_tables_after_a_network_has_taken_it() -> Result<()> {
    let agents = Agent::start_chain(2, &["--preset", "fast"])?;
    let (one, two) = (&agents[0], &agents[1]);
    run(one, "put n t k v --owned")?.text()?;
    let holds = || Ok(read(two, "/holders")?["nodes"] == json!(["n1"]));
    until("the attachment", SOON, holds)?;
    let address = format!("--agent={}", two.diagnostic);
    let create = ["network", "create", "n", "--encrypted=false", &address];
    ensure!(
        Command::new(binary()?)
            .args(create)
            .output()?
            .status
            .success()
    );
    assert_eq!(run(two, "get n t k --attach")?.text()?, "v");
    Ok(())
}

#[test]
fn host_at_its_memory_limit_does_not_call_an_entry_missing() -> Result<()> {
    let large = Agent::start("large", &["--memory-max=64M"])?;
    large.join_network("n")?;
    for number in 0..400 {
        put_at_once(&large, &format!("k{number}"), &"A".repeat(80_000))?;
    }
    let seed = format!("--join={}", large.gossip);
    let small = Agent::start("small", &["--memory-max=16M", &seed])?;
    until("both hosts", SOON, || Ok(small.members()?.len() == 2))?;
    run(&small, "get n t other --attach")?.fails(3, "memory limit")
}

#[test]
fn hosts_that_detach_together_keep_a_copy() -> Result<()> {
    let agents = Agent::start_chain(2, &["--preset", "fast"])?;
    for round in 0..10 {
        run(&agents[0], &format!("put n{round} t k v"))?.text()?;
        wait_for(&agents[1], &format!("get n{round} t --attach"), "k\tv\n")?;
        let (target, start) = (format!("/v1/networks/n{round}"), Barrier::new(2));
        let detach = |addr| {
            let connection = Connection::open(addr);
            start.wait();
            anyhow::Ok(connection?.send("DELETE", &target, "")?.status)
        };
        let statuses = std::thread::scope(|scope| {
            let other = agents[1].diagnostic;
            let other = scope.spawn(move || detach(other));
            anyhow::Ok([detach(agents[0].diagnostic)?, other.join().unwrap()?])
        })?;
        // Both detach only if the first one has attached again for a copy.
        let read = run(&agents[0], &format!("get n{round} t k --attach"))?;
        ensure!(read.stdout == b"v", "round {round}: {statuses:?} {read:?}");
    }
    Ok(())
}

#[test]
fn api_and_commands_see_one_table() -> Result<()> {
    let agent = Agent::start("n1", &["--network", "n"])?;
    agent.wait_attached("n")?;
    agent.create(("n", "t"), "docker", "d")?;
    agent.create(("n", "t"), "k", "1")?;
    let watch = Process::start_command(command(&agent, "watch n t --existing")?)?;
    watch.line("PUT", 2)?;
    run(&agent, "put n t k 2 --lasting")?.text()?;
    agent.wait_for_entries(("n", "t"), &[("docker", "d"), ("k", "2")])?;
    let created = agent.get("/createentry?nid=n&tname=t&key=k&value=dg==")?;
    ensure!(created.contains("already exists"), "{created}");
    let put = |query: &str, value: &str| {
        let path = format!("/tables/t/entries/k{query}");
        let (status, body) = request(&agent, "PUT", &path, &json!({"value": value}))?;
        anyhow::Ok((status, body["is_lasting"].as_bool()))
    };
    assert_eq!(put("", "Mw==")?, (200, Some(true)));
    assert_eq!(put("?lasting=false", "NA==")?, (200, Some(false)));
    agent.wait_for_entries(("n", "t"), &[("docker", "d"), ("k", "4")])?;
    assert_eq!(put("?lasting", "NQ==")?, (200, Some(true)));
    let tables = read(&agent, "/tables")?["tables"].take();
    let counts = ["entries", "lasting", "own", "tombstones"].map(|it| &tables[0][it]);
    assert_eq!(json!([counts, tables[1]]), json!([[2, 1, 1, 0], null]));
    let listed = "KEY     OWNER      VALUE\ndocker  n1         d\nk       (cluster)  5\n";
    assert_eq!(run(&agent, "ls n t")?.text()?, listed);
    run(&agent, "rm n t k")?.text()?;
    for (number, value) in (3..).zip(2..=5) {
        assert_eq!(watch.line("", number)?, format!("PUT\tt\tk\t{value}"));
    }
    assert_eq!(watch.line("", 7)?, "DELETE\tt\tk");
    Ok(())
}

#[test]
fn hidden_entries_stay_deleted_when_their_owner_returns() -> Result<()> {
    let agents = Agent::start_chain(2, &["--preset", "fast"])?;
    let (one, two) = (&agents[0], &agents[1]);
    for key in ["a", "b1", "b2", "c"] {
        run(one, &format!("put n t {key} v --owned"))?.text()?;
    }
    wait_for(two, "ls n t -q --attach", "a\nb1\nb2\nc\n")?;
    one.process.signal(Signal::STOP)?;
    until("the failure", SOON, || Ok(two.members()? == ["n2"]))?;
    let of_docker = two.get("/deleteentry?nid=n&tname=t&key=c")?;
    ensure!(of_docker.contains("does not exist"), "{of_docker}");
    assert_eq!(run(two, "rm n t a")?.text()?, "1\n");
    assert_eq!(run(two, "rm n t b --prefix")?.text()?, "2\n");
    one.process.signal(Signal::CONT)?;
    wait_for(two, "ls n t -q", "c\n")?;
    one.wait_for_entries(("n", "t"), &[("c", "v")]).map(drop)
}

#[test]
fn write_that_the_disk_refuses_is_not_confirmed() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let args = ["--state-dir", &dir.path().to_string_lossy()];
    let agent = Agent::start_in_shell("n1", "trap '' XFSZ; exec \"$@\"", &args)?;
    run(&agent, "put n t before 1")?.text()?;
    let limit = |bytes: &str| {
        let pid = agent.process.id().to_string();
        let args = [&format!("--fsize={bytes}:"), "--pid", &pid];
        ensure!(Command::new("prlimit").args(args).status()?.success());
        Ok(())
    };
    limit("0")?;
    run(&agent, "put n t k 2")?.fails(3, "is made, but it is not on the disk")?;
    run(&agent, "rm n t before --prefix")?.fails(3, "deleted so far: 1")?;
    let (status, problem) = request(&agent, "PUT", "/tables/t/entries/o", &json!({"value": ""}))?;
    ensure!(status == 507 && problem["type"] == "urn:networkdb:problem:not-stored");
    assert_eq!(run(&agent, "ls n t -q")?.text()?, "k\no\n");
    limit("unlimited")?;
    run(&agent, "put n t after 3")?.text()?;
    kill(agent)?;
    let agent = Agent::start("n1", &args)?;
    assert_eq!(run(&agent, "ls n t -q")?.text()?, "after\nk\no\n");
    Ok(())
}
