//! Tests `redlockd top`, with its output piped and on a terminal.

use std::fs::File;
use std::io::{Read, Write};
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex};

use nix::pty::{Winsize, openpty};
use nix::sys::signal::Signal;
use nix::sys::termios::{LocalFlags, tcgetattr};
use redlockd::proto::AcquireRequest;

use super::DONE;
use crate::support::*;

async fn hold_sample_lock(proxy: &Proxy) {
    let request = AcquireRequest {
        owner: "app@web-3:4711".to_owned(),
        ttl: seconds(60),
        ..request_for("orders/\u{202e}42")
    };
    granted(&mut proxy.client().await, request).await;
}

/// Returns a buffer to which a background thread appends everything that it reads from `screen`.
fn record_screen(mut screen: File) -> Arc<Mutex<String>> {
    let shown = Arc::new(Mutex::new(String::new()));
    let buffer = shown.clone();

    std::thread::spawn(move || {
        let mut part = [0; 4096];
        while let Ok(read) = screen.read(&mut part) {
            buffer.lock().unwrap().push_str(&String::from_utf8_lossy(&part[..read]));
        }
    });
    shown
}

#[tokio::test]
async fn top_rejects_json_output() {
    let deployment = Deployment::nodes(1).patient().start().await;

    let output = run(&deployment.proxy, &["top", "-o", "json"]);
    assert_eq!((output.code, &*output.stdout), (64, ""));
    assert_contains(&output.stderr, &["no JSON output", "redlockd nodes"]);
}

#[tokio::test]
async fn top_prints_once_without_colours_when_piped() {
    let deployment = Deployment::nodes(3).patient().start().await;
    let proxy = &deployment.proxy;
    hold_sample_lock(proxy).await;

    let output = until("the scan to end", async || {
        let output = run(proxy, &["top"]);
        assert_eq!(output.code, DONE, "{}", output.stderr);
        // The line is "1 lock.", or "1 lock, as of .." once the scan is old.
        ["1 lock.", "1 lock,"].iter().any(|line| output.stdout.contains(line)).then_some(output)
    })
    .await;
    assert_contains(
        &output.stdout,
        &[
            "Locks are granted. 3 of 3 nodes can vote (quorum: 2).",
            r"orders/\u{202e}42",
            "app@web-3:4711",
        ],
    );
    assert!(!output.stdout.contains('\x1b'), "{}", output.stdout);
    assert!(output.stdout.lines().all(|line| line.chars().count() <= 80), "{}", output.stdout);

    let twice = run(proxy, &["top", "-n", "2", "-d", "10ms"]);
    assert_eq!(twice.stdout.matches("Locks are granted").count(), 2);
}

#[tokio::test]
async fn top_refreshes_until_a_key_press_and_restores_the_terminal() {
    let deployment = Deployment::nodes(3).patient().start().await;
    hold_sample_lock(&deployment.proxy).await;

    for key in [b"q", b"\x03"] {
        let terminal =
            openpty(&Winsize { ws_row: 40, ws_col: 132, ws_xpixel: 0, ws_ypixel: 0 }, None)
                .unwrap();
        let is_cooked = || {
            tcgetattr(&terminal.slave)
                .unwrap()
                .local_flags
                .contains(LocalFlags::ICANON | LocalFlags::ECHO)
        };

        let [input, output] = [(); 2].map(|()| Stdio::from(terminal.slave.try_clone().unwrap()));
        let mut top = Command::new(PROGRAM);
        top.args(["top", "-d", "50ms", "--server", &deployment.proxy.url()])
            .env("NO_COLOR", "1")
            .stdin(input)
            .stdout(output);
        let mut process = Process::spawn(&mut top);
        let shown = record_screen(terminal.master.try_clone().unwrap().into());

        let has_lock = || shown.lock().unwrap().contains("app@web-3:4711");
        until("a screen with the lock", async || has_lock().then_some(())).await;

        let screens = || shown.lock().unwrap().matches("Locks are granted").count();
        File::from(terminal.master.try_clone().unwrap()).write_all(b"\x1b[B").unwrap();
        let before = screens();
        until("more screens after an arrow key", async || (screens() > before + 3).then_some(()))
            .await;

        let shown = shown.lock().unwrap().clone();
        assert!(
            shown.contains(&format!("HELD BY{:>125}", "LOCKS")),
            "the table must fill the terminal: {shown:?}"
        );
        assert!(!shown.contains("\x1b[1;32m"), "{shown:?}");
        assert!(!is_cooked());

        File::from(terminal.master.try_clone().unwrap()).write_all(key).unwrap();
        process.wait_for_exit().await;
        assert!(is_cooked());
    }
}

#[tokio::test]
async fn top_shows_the_locks_that_any_one_node_lacks() {
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().start().await;
    for missing in 0..3 {
        for node in [1, 2].map(|offset| &cluster.nodes[(missing + offset) % 3]) {
            node.cli(&[
                "SET",
                &format!("lock:{missing}"),
                &format!("{missing:032x};ann"),
                "PX",
                "600000",
            ]);
        }
    }

    until("all locks to be counted", async || {
        run(&proxy, &["top"]).stdout.contains("\n3 locks").then_some(())
    })
    .await;
}

#[tokio::test]
async fn top_quits_while_the_proxy_does_not_respond() {
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", silent.local_addr().unwrap());
    for key in [Some(b"\x03"), None] {
        let terminal =
            openpty(&Winsize { ws_row: 40, ws_col: 132, ws_xpixel: 0, ws_ypixel: 0 }, None)
                .unwrap();
        let is_raw =
            || !tcgetattr(&terminal.slave).unwrap().local_flags.contains(LocalFlags::ICANON);
        let [input, output] = [(); 2].map(|()| Stdio::from(terminal.slave.try_clone().unwrap()));
        let mut process =
            Process::spawn(redlockd().args(["top", "--server", &url]).stdin(input).stdout(output));
        until("raw mode", async || is_raw().then_some(())).await;

        match key {
            Some(key) => File::from(terminal.master.try_clone().unwrap()).write_all(key).unwrap(),
            None => process.signal(Signal::SIGTERM),
        }

        // A request that runs into its timeout would cause another exit code.
        assert_eq!(process.wait_for_exit().await.code(), Some(DONE), "{key:?}");
        assert!(!is_raw());
    }
}
