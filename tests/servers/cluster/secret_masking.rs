//! Tests that a server's error text does not reveal the password, for each kind of node.

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use crate::support::*;

/// Answers the first request of each connection with a truncated password, and then closes it.
async fn refuse_logins(listener: TcpListener) {
    while let Ok((mut client, _)) = listener.accept().await {
        if client.read(&mut [0; 1024]).await.is_ok_and(|length| length > 0) {
            let _ = client.write_all(b"-ERR bad token 'Tr0ub4'\r\n").await;
        }
    }
}

#[tokio::test]
async fn check_masks_a_truncated_password() {
    let mut servers = JoinSet::new();
    let mut addresses = Vec::new();
    for _ in 0..3 {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        addresses.push(listener.local_addr().unwrap().to_string());
        servers.spawn(refuse_logins(listener));
    }

    let address = &addresses[0];
    let sentinels = addresses.join(",");
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "Tr0ub4dor").unwrap();

    for (url, flag) in [
        (format!("redis://{address}"), "--nodes-password-file"),
        // The connection closes before the reply to `SELECT`.
        (format!("redis://{address}/3"), "--nodes-password-file"),
        (format!("redis+cluster://{address}"), "--nodes-password-file"),
        (format!("redis+sentinel://{sentinels}/main"), "--nodes-sentinel-password-file"),
    ] {
        let mut check = redlockd();
        check.args(["check", "--nodes-urls", &url, flag]).arg(file.path());
        let output = tokio::task::spawn_blocking(move || check.output()).await.unwrap().unwrap();

        let CommandOutput { stdout, stderr, .. } = output.into();
        let text = stdout + &stderr;
        assert!(text.contains("'***"), "{url}: {text}");
        assert!(!text.contains("Tr0ub"), "{url}: {text}");
    }
}
