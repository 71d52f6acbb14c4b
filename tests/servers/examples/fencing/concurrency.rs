//! Tests fenced resources with concurrent writers whose tokens arrive out of order.

use std::io::Write;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;

use super::postgres::{Postgres, psql};
use super::resource::{NAME, example, prepared};
use crate::support::*;

const WRITERS: usize = 8;

/// Shuffles a set of distinct small and large tokens, and splits it among the writers.
fn shuffled_tokens() -> Vec<Vec<u64>> {
    let seed = rand::random();
    println!("seed {seed}");
    let max_token = (1 << 53) - 1;
    let mut tokens: Vec<u64> = (1..=300).chain(max_token - 100..=max_token).collect();
    tokens.shuffle(&mut StdRng::seed_from_u64(seed));
    tokens.chunks(tokens.len().div_ceil(WRITERS)).map(<[u64]>::to_vec).collect()
}

/// Starts a command and writes `lines` to its standard input.
fn spawn_with_input(command: &mut Command, lines: &str) -> Child {
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    child.stdin.take().unwrap().write_all(lines.as_bytes()).unwrap();
    child
}

fn output(child: Child) -> String {
    let output = child.wait_with_output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
#[ignore = "slow"]
fn in_redis_the_highest_token_wins_and_accepted_tokens_increase() {
    let redis = Redis::start(&[]);
    let script = std::fs::read_to_string(example("fenced_set.lua")).unwrap();
    let sha = redis.cli(&["SCRIPT", "LOAD", &script]);

    let writers = shuffled_tokens();
    let start = |tokens: &Vec<u64>| {
        let call = |token: &u64| format!("EVALSHA {sha} 1 {NAME} {token} value-{token}\n");
        spawn_with_input(
            Command::new("redis-cli").args(["-p", &redis.port.to_string()]),
            &tokens.iter().map(call).collect::<String>(),
        )
    };
    let running: Vec<Child> = writers.iter().map(start).collect();

    // Each accepted write is stored as its token and the previous highest token.
    let mut accepted = Vec::new();
    let mut refused = 0;
    for (tokens, child) in writers.iter().zip(running) {
        let reply: Vec<u64> = output(child).lines().map(|line| line.parse().unwrap()).collect();
        assert_eq!(reply.len(), 2 * tokens.len());
        for (token, result) in tokens.iter().zip(reply.chunks(2)) {
            match result {
                [1, before] => accepted.push((*token, *before)),
                [0, highest] if highest > token => refused += 1,
                other => panic!("{token}: {other:?}"),
            }
        }
    }

    // The accepted writes must form one chain of increasing tokens.
    accepted.sort_unstable();
    let mut before = 0;
    for (token, seen) in &accepted {
        assert_eq!(*seen, before, "when {token} was taken");
        before = *token;
    }

    let max_token = (1_u64 << 53) - 1;
    assert_eq!(before, max_token);
    assert_eq!(
        redis.cli(&["HMGET", NAME, "token", "value"]),
        format!("{max_token}\nvalue-{max_token}")
    );
    assert!(refused > 0, "nothing came out of order");
}

#[test]
#[ignore = "slow"]
fn in_postgresql_the_highest_token_wins_and_accepted_tokens_increase() {
    if !Postgres::is_installed() {
        return;
    }

    let postgres = with_history();
    let writers = shuffled_tokens();
    let start = |tokens: &Vec<u64>| {
        let call =
            |token: &u64| format!("EXECUTE fenced_write('{NAME}', {token}, 'value-{token}');\n");
        let calls: String = tokens.iter().map(call).collect();
        spawn_with_input(prepared(&postgres.programs, postgres.socket()).args(["-f", "-"]), &calls)
    };
    let running: Vec<Child> = writers.iter().map(start).collect();

    let mut accepted: Vec<u64> = Vec::new();
    for child in running {
        accepted.extend(output(child).lines().map(|line| line.parse::<u64>().unwrap()));
    }
    accepted.sort_unstable();

    let history = postgres.sql("SELECT token FROM history ORDER BY number");
    let history: Vec<u64> = history.lines().map(|line| line.parse().unwrap()).collect();
    assert_eq!(
        history, accepted,
        "in the order in which they were taken: they rose, and the writers know which ones"
    );

    let max_token = (1_u64 << 53) - 1;
    assert_eq!(
        postgres.sql("SELECT token, value FROM fenced"),
        format!("{max_token}|value-{max_token}")
    );
    assert!(accepted.len() < writers.iter().map(Vec::len).sum(), "nothing came out of order");
}

/// Starts PostgreSQL with a trigger that logs each accepted token. The trigger runs while the row
/// is locked, so the log is in write order.
fn with_history() -> Postgres {
    let postgres = Postgres::start();
    assert!(prepared(&postgres.programs, postgres.socket()).status().unwrap().success());
    postgres.sql(
        "CREATE TABLE history (number bigserial, token bigint);
         CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS
           'BEGIN INSERT INTO history (token) VALUES (NEW.token); RETURN NULL; END';
         CREATE TRIGGER note AFTER INSERT OR UPDATE ON fenced FOR EACH ROW EXECUTE FUNCTION note()",
    );
    postgres
}

/// A `psql` session that has written with a token but has not committed.
struct OpenTransaction {
    child: Child,
    input: std::process::ChildStdin,
}

impl OpenTransaction {
    async fn start(postgres: &Postgres, token: u64) -> Self {
        let mut command = prepared(&postgres.programs, postgres.socket());
        let mut child =
            command.args(["-f", "-"]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let mut input = child.stdin.take().unwrap();

        writeln!(input, "BEGIN; EXECUTE fenced_write('{NAME}', {token}, 'value-{token}');")
            .unwrap();
        wait_for_session(
            &postgres.programs,
            postgres.socket(),
            "state = 'idle in transaction' AND query LIKE 'EXECUTE%'",
        )
        .await;
        Self { child, input }
    }

    fn end(mut self, statement: &str) -> String {
        writeln!(self.input, "{statement};").unwrap();
        drop(self.input);
        output(self.child)
    }
}

/// Waits until exactly one PostgreSQL session matches the SQL condition `condition`.
async fn wait_for_session(programs: &Path, socket: &Path, condition: &str) {
    let count = format!("SELECT count(*) FROM pg_stat_activity WHERE {condition}");
    until(condition, || async {
        let output = psql(programs, socket).args(["-c", &count]).output().unwrap();
        (output.stdout == b"1\n").then_some(())
    })
    .await;
}

/// A concurrent writer waits for the open transaction, and its token is checked against the result.
#[tokio::test]
#[ignore = "slow"]
async fn in_postgresql_a_writer_waits_for_one_that_has_not_committed() {
    if !Postgres::is_installed() {
        return;
    }

    let postgres = with_history();
    // The first time there is no row yet.
    for (open, late, statement, is_accepted) in
        [(10, 9, "COMMIT", false), (12, 11, "ROLLBACK", true), (20, 21, "COMMIT", true)]
    {
        let first = OpenTransaction::start(&postgres, open).await;
        let call = format!("EXECUTE fenced_write('{NAME}', {late}, 'value-{late}')");
        let mut second = prepared(&postgres.programs, postgres.socket());
        let second = second.args(["-c", &call]).stdout(Stdio::piped()).spawn().unwrap();
        wait_for_session(&postgres.programs, postgres.socket(), "wait_event_type = 'Lock'").await;

        assert_eq!(first.end(statement), format!("{open}\n"));
        assert_eq!(
            output(second),
            if is_accepted { format!("{late}\n") } else { String::new() },
            "{late} after {open}, {statement}"
        );

        let winner = if is_accepted { late } else { open };
        assert_eq!(
            postgres.sql("SELECT token, value FROM fenced"),
            format!("{winner}|value-{winner}")
        );
    }
}
