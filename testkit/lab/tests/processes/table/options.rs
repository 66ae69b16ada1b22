//! Expiry, conditions and waits from the shell.

use super::*;

#[test]
fn conditional_write_uses_the_version_of_a_watch_and_the_entry_expires() -> Result<()> {
    let agent = Agent::start("n1", &["--network", "n"])?;
    agent.wait_attached("n")?;
    let watch = Process::start_command(command(&agent, "watch n t a/k -o json")?)?;
    let event = |number| anyhow::Ok(serde_json::from_str::<Value>(&watch.line("", number)?)?);
    assert_eq!(event(1)?["event"], "synced");
    run(&agent, "put n t a/k2 other")?.text()?;
    run(&agent, "put n t a/k 1 --if-absent --owned")?.text()?;
    run(&agent, "put n t a/k 2 --if-absent")?.fails(1, "already exists")?;
    let first = event(2)?;
    assert_eq!([&first["owner"], &first["value"]], ["n1", "1"]);
    let first = first["version"].as_str().context("a version")?;
    let written = run(
        &agent,
        &format!("put n t a/k 2 --if-version {first} -o json"),
    )?
    .json()?;
    assert_eq!(written["lasting"], false, "the entry stays owned");
    for line in ["put n t a/k 3", "rm n t a/k"] {
        run(&agent, &format!("{line} --if-version {first}"))?.fails(1, "another version")?;
    }
    let second = written["version"].as_str().context("a version")?;
    assert_eq!(event(3)?["version"], second);
    run(&agent, &format!("rm n t a/k --if-version {second}"))?.text()?;
    assert_eq!(event(4)?["reason"], "deleted");

    for flags in ["--ttl 0", "--seen-by 0", "--seen-by 1 --timeout 1h"] {
        run(&agent, &format!("put n t a/k 4 {flags}"))?.fails(2, "invalid value")?;
    }
    run(&agent, "put n t a/k 5 --ttl 100ms")?.text()?;
    assert_eq!(event(5)?["value"], "5");
    assert_eq!(event(6)?["reason"], "expired");
    assert_eq!(run(&agent, "ls n t -q")?.text()?, "a/k2\n");
    Ok(())
}

#[test]
fn wait_counts_the_hosts_and_names_those_that_lack_the_change() -> Result<()> {
    let agents = Agent::start_chain::<&str>(2, &[])?;
    let (one, two) = (&agents[0], &agents[1]);
    let alone = run(one, "put n t a 1 --owned --seen-by all")?;
    ensure!(alone.stderr.contains("only this one has"), "{alone:?}");
    // The other host attaches to store the entry, and then counts.
    let written = run(one, "put n t b 1 --seen-by 1 --timeout 50 -o json")?;
    assert_eq!(written.json()?["seen_by"], 1);
    let deleted = run(one, "rm n t a --prefix --seen-by all --timeout 50 -o json")?;
    assert_eq!(deleted.json()?, json!({"deleted": 1, "seen_by": 1}));
    assert_eq!(run(two, "ls n t -q")?.text()?, "b\n");

    run(two, "put n t theirs 1 --owned --seen-by 1 --timeout 50")?.text()?;
    let watch = Process::start_command(command(one, "watch n t theirs -o json")?)?;
    watch.line("", 1)?;
    two.process.signal(Signal::STOP)?;
    let late = run(one, "put n t c 1 --owned --seen-by 1 --timeout 1ms")?;
    // On a slow machine, the stopped host may count as down already.
    let is_up = one.members()?.len() == 2;
    ensure!(
        !is_up || late.stderr.contains("n2 did not confirm"),
        "{late:?}"
    );
    late.fails(3, "the change is made")?;
    assert_eq!(run(one, "get n t c")?.text()?, "1");
    let failed: Value = serde_json::from_str(&watch.line("", 2)?)?;
    assert_eq!(
        [&failed["owner"], &failed["reason"]],
        ["n2", "owner-failed"]
    );

    let other = run(one, "get n t b --prefix")?;
    ensure!(!other.stderr.contains("hidden"), "{other:?}");
    run(one, "rm n t t --prefix --seen-by 1 --timeout 1ms")?.fails(3, "deleted so far: 1")
}
