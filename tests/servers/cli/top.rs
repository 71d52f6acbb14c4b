//! Tests `redlockd top`, with its output piped and on a terminal.

use std::fs::File;
use std::io::{Read, Write};
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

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

#[tokio::test]
async fn top_prints_once_without_colours_when_piped() {
    let cluster = Cluster::start(3);
    let proxy = Proxy::start_all_voting(&cluster, &[]).await;
    hold_sample_lock(&proxy).await;
    let ran: CommandOutput =
        redlockd().args(["top", "--server", &proxy.url()]).output().unwrap().into();
    assert_eq!(ran.code, DONE, "{}", ran.stderr);
    assert_contains(
        &ran.stdout,
        &[
            "Locks are granted. 3 of 3 nodes can vote (quorum: 2).\n",
            "1 lock.",
            r"orders/\u{202e}42",
            "app@web-3:4711",
        ],
    );
    assert!(
        !ran.stdout.contains('\x1b') && ran.stdout.lines().all(|line| line.chars().count() <= 80),
        "{}",
        ran.stdout
    );
    let twice: CommandOutput = redlockd()
        .args(["top", "-n", "2", "-d", "10ms", "--server", &proxy.url()])
        .output()
        .unwrap()
        .into();
    assert_eq!(twice.stdout.matches("Locks are granted").count(), 2);
}

#[tokio::test]
async fn top_refreshes_until_a_key_press_and_restores_the_terminal() {
    let cluster = Cluster::start(3);
    let proxy = Proxy::start(&cluster, &[]).await;
    hold_sample_lock(&proxy).await;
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
        let mut top = Command::new(env!("CARGO_BIN_EXE_redlockd"));
        top.args(["top", "-d", "50ms", "--server", &proxy.url()])
            .env("NO_COLOR", "1")
            .stdin(input)
            .stdout(output);
        let mut process = Process::spawn(&mut top);
        let (mut screen, shown) =
            (File::from(terminal.master.try_clone().unwrap()), Arc::new(Mutex::new(String::new())));
        std::thread::spawn({
            let shown = shown.clone();
            move || {
                let mut part = [0; 4096];
                while let Ok(read) = screen.read(&mut part) {
                    shown.lock().unwrap().push_str(&String::from_utf8_lossy(&part[..read]));
                }
            }
        });
        let screens = || shown.lock().unwrap().matches("Locks are granted").count();
        until("the first screen", async || (screens() > 0).then_some(())).await;
        File::from(terminal.master.try_clone().unwrap()).write_all(b"\x1b[B").unwrap();
        let before = screens();
        until("more screens after an arrow key", async || (screens() > before + 3).then_some(()))
            .await;
        let shown = shown.lock().unwrap().clone();
        assert!(
            shown.contains(&format!("HELD BY{:>125}", "LOCKS")),
            "the table must fill the terminal: {shown:?}"
        );
        assert!(shown.contains("app@web-3:4711") && !shown.contains("\x1b[1;32m"), "{shown:?}");
        assert!(!is_cooked());
        File::from(terminal.master.try_clone().unwrap()).write_all(key).unwrap();
        let pressed = Instant::now();
        while process.exit_status().is_none() {
            assert!(pressed.elapsed() < TEST_TIMEOUT, "it does not end");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        assert!(is_cooked());
    }
}

#[tokio::test]
async fn top_shows_the_locks_that_any_one_node_lacks() {
    let cluster = Cluster::start(3);
    let proxy = Proxy::start_all_voting(&cluster, &[]).await;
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
